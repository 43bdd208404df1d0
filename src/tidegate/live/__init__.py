"""Live updates for an existing application: the bus, outbox and gateway, already assembled.

`tidegate.Live` is the entry point for SQLAlchemy and FastAPI. `channels`, `frames`, `models`,
`recording` and `service` depend on no ORM or web framework.
"""
