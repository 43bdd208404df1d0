"""Lists, requeues and purges the dead letters of all transports of a bus."""

from __future__ import annotations

import base64
from abc import ABC, abstractmethod
from datetime import datetime  # noqa: TC003 - msgspec reads the annotations
from typing import TYPE_CHECKING, Any, Final, Literal, Protocol

import msgspec
from msgspec.structs import asdict, replace

from tidegate.events.transports.hooks import find_dead_letters

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Mapping, Sequence

    from tidegate.events.transports.base import Transport


_BATCH: Final = 500

_Action = Literal["requeue", "purge"]


class DeadLetter(msgspec.Struct, frozen=True, kw_only=True):
    """A stored dead letter, without its payload.

    Attributes:
        id: ``TRANSPORT:ID``.
        kind: a ``handler`` or the ``relay`` failed, or the entry is ``malformed``.
        event_id: the original event's id; ``None`` if it is unreadable.
        group: the consumer group that failed; ``None`` for the relay.
        time: when it failed, or for the relay when it was queued.
    """

    id: str
    kind: Literal["handler", "relay", "malformed"]
    type: str
    event_id: str | None
    key: str | None
    group: str | None
    attempts: int
    error: str
    time: datetime


class DeadLetterStore(Protocol):
    """A transport's optional ``dead_letters`` attribute. Invalid ids match nothing."""

    def scan(self, after: str | None) -> AsyncIterator[DeadLetter]:
        """Yield the letters that exist when the scan starts, oldest first."""

    async def get(self, letter_id: str) -> tuple[DeadLetter, bytes] | None:
        """Return a letter and the original message."""

    async def requeue(self, letter_id: str) -> bool:
        """Move a letter back to whatever failed on it; return whether it existed."""

    async def purge(self, letter_id: str) -> bool:
        """Delete a letter; return whether it existed."""


class ChangesInBatches(ABC):
    """A `DeadLetterStore` for which many letters at once cost less than each alone."""

    @abstractmethod
    async def change_many(self, action: _Action, letter_ids: Sequence[str]) -> int:
        """Requeue or purge letters in the given order, and return how many existed."""


class DeadLetterQueue:
    """Available as ``bus.dlq`` while the bus is running."""

    def __init__(self, transports: Mapping[str, Transport]) -> None:
        self._stores: dict[str, DeadLetterStore] = {
            name: store
            for name, transport in sorted(transports.items())
            if (store := find_dead_letters(transport)) is not None
        }

    @property
    def enabled(self) -> bool:
        """Whether any transport stores dead letters."""
        return bool(self._stores)

    async def list(
        self,
        *,
        event_type: str | None = None,
        group: str | None = None,
        after: str | None = None,
        limit: int = 50,
    ) -> Sequence[DeadLetter]:
        """List letters by transport, oldest first. ``after`` is the previous page's last id."""
        letters: list[DeadLetter] = []
        if limit < 1:
            return letters
        async for letter in self._scan(after):
            if _matches(letter, event_type, group):
                letters.append(letter)
            if len(letters) >= limit:
                break
        return letters

    async def show(self, letter_id: str) -> dict[str, Any] | None:
        """Return a letter's fields and its ``event``, or ``raw_base64`` if that is malformed."""
        found = await self._get(letter_id)
        if found is None:
            return None
        letter, raw = found
        if letter.kind != "malformed":
            try:
                return asdict(letter) | {"event": msgspec.json.decode(raw)}
            except ValueError, RecursionError:
                pass
        return asdict(letter) | {"raw_base64": base64.b64encode(raw).decode()}

    async def requeue(
        self,
        ids: Sequence[str] | None = None,
        *,
        event_type: str | None = None,
        group: str | None = None,
    ) -> int:
        """Redeliver the matching letters (by default all) to what failed; return their number."""
        return await _change("requeue", self._select(ids, event_type, group))

    async def purge(
        self,
        ids: Sequence[str] | None = None,
        *,
        event_type: str | None = None,
        group: str | None = None,
    ) -> int:
        """Delete the matching letters (by default all) and return their number."""
        return await _change("purge", self._select(ids, event_type, group))

    async def _get(self, letter_id: str) -> tuple[DeadLetter, bytes] | None:
        name, _, local_id = letter_id.partition(":")
        found = await self._stores[name].get(local_id) if name in self._stores else None
        return found and (replace(found[0], id=letter_id), found[1])

    async def _scan(self, after: str | None) -> AsyncIterator[DeadLetter]:
        first, _, local_id = (after or "").partition(":")
        for name, store in self._stores.items():
            # The stores are sorted by name, so earlier pages have covered those before `first`.
            if name >= first:
                async for letter in store.scan(local_id if name == first else None):
                    yield replace(letter, id=f"{name}:{letter.id}")

    async def _select(
        self, ids: Sequence[str] | None, event_type: str | None, group: str | None
    ) -> AsyncIterator[tuple[DeadLetterStore, str]]:
        named = (found[0] for letter_id in ids or () if (found := await self._get(letter_id)))
        async for letter in self._scan(None) if ids is None else named:
            if _matches(letter, event_type, group):
                name, _, local_id = letter.id.partition(":")
                yield self._stores[name], local_id


async def _change(action: _Action, letters: AsyncIterator[tuple[DeadLetterStore, str]]) -> int:
    """Requeue or purge letters, and return how many existed."""
    count = 0
    batches: dict[ChangesInBatches, list[str]] = {}
    async for store, letter_id in letters:
        if isinstance(store, ChangesInBatches):
            batches.setdefault(store, []).append(letter_id)
            if len(batches[store]) == _BATCH:
                count += await store.change_many(action, batches.pop(store))
            continue
        change_one = store.requeue if action == "requeue" else store.purge
        if await change_one(letter_id):
            count += 1
    for batch_store, batch in batches.items():
        count += await batch_store.change_many(action, batch)
    return count


def _matches(letter: DeadLetter, event_type: str | None, group: str | None) -> bool:
    return event_type in (None, letter.type) and group in (None, letter.group)
