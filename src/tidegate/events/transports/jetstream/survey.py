"""Finds out which messages are acknowledged while a retry holds the consumer's floor back.

The server tells how many messages are pending, but not which. A blocked worker therefore asks all
workers what they hold. Once every pending message is accounted for, the rest is acknowledged.

A response alone proves nothing. After a redelivery, or once the consumer was re-created, two
workers can hold the same message. When one acknowledges it, the other has a stale copy and may
never learn that. Counting that copy would hide a pending message whose worker has not responded.

So a message that could have a copy counts only once the server has confirmed it; see `Surveyor`.
"""

from __future__ import annotations

import secrets
import zlib
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final

import msgspec

from tidegate._internal.clock import monotonic

if TYPE_CHECKING:
    from collections.abc import Iterable

    from tidegate.events.transports.jetstream.held_message import HeldMessage


_IDLE_SECONDS: Final = 0.5


class Survey:
    """One attempt to account for every pending message.

    Args:
        info: the consumer's state, read before asking the workers.
        can_confirm: the server's advisories reach this worker. Otherwise responses have to suffice.

    Attributes:
        delivered: the consumer's last delivered sequence at that moment.
        serial: its last delivery number.
        is_probing: the workers were asked to probe their messages.
    """

    def __init__(self, info: dict[str, Any], *, can_confirm: bool) -> None:
        self.id = secrets.token_hex(8)
        self.delivered: int = info["delivered"]["stream_seq"]
        self.serial: int = info["delivered"]["consumer_seq"]
        self.is_probing = False
        self.can_confirm = can_confirm
        self._pending: int = info["num_ack_pending"]
        self._ack_wait: float = info["config"]["ack_wait"] / 1e9
        self._trusted_after = self.delivered  # later sequences need no confirmation
        self._counted_at = datetime.fromisoformat(info["ts"])  # by the server's clock
        self._progressed_at = monotonic()
        self._held: set[int] = set()
        self._confirmed: set[int] = set()
        self._floors: dict[int, int] = {}  # by the hash of each subject that has held messages

    @property
    def is_complete(self) -> bool:
        """Whether as many messages are accounted for as were pending."""
        counted = self._held & self._confirmed if self.can_confirm else self._held
        return len(counted) == self._pending

    @property
    def has_failed(self) -> bool:
        """Whether it is time to start another survey instead."""
        return not self.is_complete and monotonic() > self._progressed_at + _IDLE_SECONDS

    @staticmethod
    def build_response(held: Iterable[HeldMessage]) -> dict[int, int]:
        """Map sequences to the hashes of their subjects."""
        return {message.seq: _hash(message.subject) for message in held if message.seq}

    def trust_new_messages(self, previous: Survey, inherited_to: int) -> None:
        """Count messages without a probe if they are too new to have a second copy.

        A busy group acknowledges some of them before their probes, which would fail every survey.
        """
        elapsed = (self._counted_at - previous._counted_at).total_seconds()
        if 0 < elapsed < min(self._ack_wait, previous._ack_wait):
            self._trusted_after = max(previous.delivered, inherited_to)

    def add_response(self, response: dict[int, int]) -> None:
        """Note what a worker holds."""
        self._progressed_at = monotonic()
        for seq, code in response.items():
            if seq <= self.delivered:
                self._held.add(seq)
                self._floors[code] = min(seq - 1, self._floors.get(code, seq))
                if seq > self._trusted_after:
                    self._confirmed.add(seq)

    def is_held(self, seq: int) -> bool:
        """Return whether a worker has reported the message."""
        return seq in self._held

    def needs_probes(self, blocked: Iterable[HeldMessage]) -> bool:
        """Return whether confirming the responses could free a ``blocked`` message."""
        if not self.can_confirm or len(self._held) < self._pending:
            return False
        return self.could_free(blocked)

    def could_free(self, blocked: Iterable[HeldMessage]) -> bool:
        """Return whether no worker has reported the predecessor of some ``blocked`` message."""
        return any(message.blocker <= self.get_floor(message.subject) for message in blocked)

    def add_advisory(self, data: bytes) -> None:
        """Count the message that the server's advisory about a NAK shows to be pending."""
        advisory = msgspec.json.decode(data)
        seq = advisory["stream_seq"]
        if datetime.fromisoformat(advisory["timestamp"]) <= self._counted_at:
            return  # the message may have been acknowledged between that NAK and the count
        if seq <= self.delivered and seq not in self._confirmed:
            self._confirmed.add(seq)
            self._progressed_at = monotonic()

    def get_floor(self, subject: str) -> int:
        """Return up to where a subject is acknowledged, provided that the survey completes."""
        return self._floors.get(_hash(subject), self.delivered)


def _hash(subject: str) -> int:
    return zlib.crc32(subject.encode())
