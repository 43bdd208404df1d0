"""Opens streams and polls on a node, and keeps count of them.

- `source`: subscribes on the node for an `EventStream` or an in-process reader.
- `polling`: returns what a cursor has missed, and ends.
- `registry`: the open streams, for presence and disconnects.
- `limits`: how many streams a user or an IP address may have, and how fast it may open them.
- `addresses`: finds that IP address behind proxies.
- `listings`: describes streams and channels to an administrator.

`gateway.subscription` delivers to an open stream, and evicts its client if that is too slow.
"""
