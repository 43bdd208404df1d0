"""How an outbox relay commits a store's appends in a transaction of its own."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable
    from contextlib import AbstractContextManager

    import sqlalchemy as sa
    from sqlalchemy.ext.asyncio import AsyncConnection


class StagedCall(NamedTuple):
    """An SQL call that stores events or raises. Other publishers wait from then to the commit."""

    function: sa.ColumnElement[Any]
    values: dict[str, Any]
    on_result: Callable[[Any], None] = lambda _: None  # the transaction may still roll back


class Stage(ABC):
    """Collects appends that have a checkpoint, instead of storing them."""

    @abstractmethod
    def collect(self) -> AbstractContextManager[None]:
        """Capture the appends of the current task and its children. Valid items succeed."""

    @abstractmethod
    def take(self) -> StagedCall | None:
        """Return the call that stores what the last `collect` captured."""

    @abstractmethod
    def committed(self) -> None:
        """Note that the call has committed."""


class StagingStore(ABC):
    """A store in PostgreSQL. Inheriting from this class opts in."""

    @abstractmethod
    async def open_stage(self, connection: AsyncConnection) -> Stage | None:
        """Return a stage if ``connection`` reaches the store's database with its permissions."""
