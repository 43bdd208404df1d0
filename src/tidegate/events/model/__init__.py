"""What an event is, on every transport.

- `declaration`: ``@event``, which gives a class its type, key, channels and JSON encoding.
- `lossless`: checks that a payload survives that encoding.
- `envelope`: an event with its id, times and headers, and the limits on those.
- `correlation`: the id that the events of one request share.
- `patterns`: the globs with which routes and subscriptions select event types.
"""
