"""Hands appends to the outbox relay, which commits them together with its rows."""

from __future__ import annotations

from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final

import sqlalchemy as sa

from tidegate.backends.postgres.schema import quote_name
from tidegate.backends.postgres.staging import Stage, StagedCall
from tidegate.gateway.brokers.base import PublishResult
from tidegate.gateway.brokers.postgres.rows import encode_batch

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Sequence

    from tidegate.gateway.brokers.postgres.rows import Event


_CURRENT: Final[ContextVar[AppendStage | None]] = ContextVar("tidegate_stage", default=None)
_ARGUMENTS: Final = [f"staged_{index}" for index in range(len(encode_batch((), ())))]


class AppendStage(Stage):
    """Merges consecutive appends into one, from the first checkpoint to the last."""

    def __init__(self, broker: object, schema: str, on_stored: Callable[[], None]) -> None:
        self._broker = broker
        self._on_stored = on_stored
        # As text, because sa.Function does not quote a mixed-case schema.
        prefix = quote_name(schema).replace(":", r"\:")
        call = sa.text(f"{prefix}.tidegate_broker_append(:{', :'.join(_ARGUMENTS)})")
        self._function = sa.type_coerce(call, sa.ARRAY(sa.LargeBinary))
        self._events: list[Event] = []
        self._fence: list[str] = []
        self._collecting = False

    @staticmethod
    def find(broker: object) -> AppendStage | None:
        """Return the stage that collects the current task's appends to ``broker``."""
        self = _CURRENT.get()
        return self if self and self._collecting and self._broker is broker else None

    @contextmanager
    def collect(self) -> Iterator[None]:
        """See `Stage.collect`."""
        self._events, self._fence, self._collecting = [], [], True
        token = _CURRENT.set(self)
        try:
            yield
        finally:
            self._collecting = False
            _CURRENT.reset(token)

    def add(self, events: Sequence[Event], fence: list[str]) -> list[PublishResult]:
        """Keep events, and return results without positions."""
        self._events += events
        self._fence = [*(self._fence or fence)[:-1], fence[-1]]
        return [
            PublishResult(channel=event.request.channel, position="", epoch="", prev="")
            for event in events
        ]

    def take(self) -> StagedCall | None:
        """See `Stage.take`."""
        if not self._fence:
            return None
        values = encode_batch(self._events, self._fence)
        self._events, self._fence = [], []
        return StagedCall(self._function, dict(zip(_ARGUMENTS, values, strict=True)))

    def committed(self) -> None:
        """See `Stage.committed`."""
        self._on_stored()
