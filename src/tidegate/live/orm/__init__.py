"""Turns the writes of a SQLAlchemy application into events.

Every write, whether from a flush, an ORM or Core statement or a bulk method, crosses the engine's
``before_execute`` and ``after_execute`` events. That is the only place where writes are observed:

1. `statements` looks the table up in `graph`, which knows the watched rows that depend on it.
2. `updates` and `inserts` find the keys of the rows that the statement writes.
3. `changes` reads the affected watched rows before and after, through a `watch.Reader`.
4. `transactions` queues the events, which are inserted before the commit.

`sessions` adds what only a session knows: which statements form one flush, and when the
application made each change.
"""
