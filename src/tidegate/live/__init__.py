"""Live updates for an existing application: the bus, outbox and gateway, already assembled.

`channels`, `frames`, `models`, `recording` and `service` depend on no ORM or web framework.
"""

__all__: list[str] = []
