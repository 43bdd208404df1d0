"""Observes the writes of a SQLAlchemy application. See `tidegate.capture` for the design.

Every write, whether from a flush, an ORM or Core statement or a bulk method, gets an execution
context from its dialect. `statements` extends that context, and observes writes nowhere else.
`sessions` adds what only a session knows: which statements form one flush, and when the
application made each change.
"""
