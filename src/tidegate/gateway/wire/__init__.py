"""What a client receives and sends back, and the rule by which it can trust the order.

- `position`: the id of an event within its channel.
- `cursor`: a stream's positions in all its channels, which a client returns as ``Last-Event-ID``.
  `CursorWriter` encodes it, and `parse_cursor` parses it.
- `frames`: the bytes of events and of control frames, such as a resync.
- `continuity`: decides whether an event follows a position, repeats it or reveals a gap.
- `gaps`: the stored marks that stand in for lost events.
- `audience`: the frame that tells clients how many others follow a channel.
"""
