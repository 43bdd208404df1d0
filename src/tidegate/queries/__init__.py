"""Live queries: a function runs once per change, and all its viewers receive the result.

1. `declaration` binds a function to its arguments, which name its channels and identify its result.
2. `results` keeps one `SharedResult` per bound query, and evaluates it again after a change.
3. `evaluation` calls the function apart from any request, with the help of `sqlalchemy`.
4. `feed` adds the newest result to a stream, and `polling` to a poll.

A result travels in a ``query_result`` control frame, and a failure in ``query_failed``. Neither is
stored in the broker: a client that reconnects needs only the current one.
"""
