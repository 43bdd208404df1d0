"""Answers a request that the application has authorized, under any server.

`grants` reads the result of the channels function. `responder` admits the request within the limits
of `shares`, and returns a stream from `source` or a poll at the pace of `poll_meter`. `quiet` lets
a new page skip its first refresh.
"""
