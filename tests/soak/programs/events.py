"""The applications' events. A declaration affects a whole process, so tests must not import it."""

from dataclasses import dataclass

from tidegate import event


@event("order.paid", key="key")
@dataclass
class Paid:
    id: str
    key: str


@event("order.audited")
@dataclass
class Audited:
    id: str
