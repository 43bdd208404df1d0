"""Brings a query's newest result to its viewers.

`feed` adds it to a stream, and `polling` to a poll. `logins` frees a poll's database connection
first. `sync` lets a client ask for a new evaluation, and tells it when that has ended.
"""
