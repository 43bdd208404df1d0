"""Finds out which messages are acknowledged while a retry holds the consumer's floor back.

The server tells how many messages are pending, but not which. A blocked worker therefore asks all
workers what they hold. Once every pending message is accounted for, the rest is acknowledged.

A response alone proves nothing. After a redelivery, or once the consumer was re-created, two
workers can hold the same message. When one acknowledges it, the other has a stale copy and may
never learn that. Counting that copy would hide a pending message whose worker has not responded.

So a message counts only once the server has confirmed it. The probe for that is a NAK with a delay
of ``ack_wait``. It renews a pending message, as its worker does anyway, and causes an advisory.
For an acknowledged message, it does nothing.
"""

from __future__ import annotations

import secrets
import zlib
from datetime import datetime
from typing import TYPE_CHECKING, Any, Final

import msgspec

from tidegate._internal.clock import monotonic
from tidegate.backends.nats.connection import Outgoing

if TYPE_CHECKING:
    from collections.abc import Iterable

    from tidegate.events.transports.jetstream.ordering import HeldMessage


_IDLE_SECONDS: Final = 0.5


class Survey:
    """One attempt to account for every pending message.

    Args:
        info: the consumer's state, read before asking the workers.

    Attributes:
        delivered: the consumer's last delivered sequence at that moment.
    """

    def __init__(self, info: dict[str, Any]) -> None:
        self.id = secrets.token_hex(8)
        self.delivered: int = info["delivered"]["stream_seq"]
        self._serial: int = info["delivered"]["consumer_seq"]
        self._pending: int = info["num_ack_pending"]
        self._ack_wait: int = info["config"]["ack_wait"]
        self._counted_at = datetime.fromisoformat(info["ts"])  # by the server's clock
        self._progressed_at = monotonic()
        self._held: set[int] = set()
        self._probed: set[int] = set()
        self._confirmed: set[int] = set()
        self._floors: dict[int, int] = {}  # by the hash of each subject that has held messages

    @property
    def is_complete(self) -> bool:
        """Whether the server has confirmed as many messages as were pending."""
        return len(self._confirmed) == self._pending

    @property
    def has_failed(self) -> bool:
        """Whether it is time to start another survey instead."""
        return not self.is_complete and monotonic() > self._progressed_at + _IDLE_SECONDS

    @staticmethod
    def build_response(held: Iterable[HeldMessage]) -> dict[int, int]:
        """Map sequences to the hashes of their subjects."""
        return {message.seq: _hash(message.subject) for message in held if message.seq}

    def add_response(self, response: dict[int, int]) -> None:
        """Note what a worker holds."""
        for seq, code in response.items():
            if seq <= self.delivered:
                self._held.add(seq)
                self._floors[code] = min(seq - 1, self._floors.get(code, seq))

    def take_probes(self, blocked: Iterable[HeldMessage]) -> list[Outgoing]:
        """Return the probes that are due: none, unless they could free a ``blocked`` message."""
        if len(self._held) < self._pending:
            return []
        freed = [
            message for message in blocked if message.blocker <= self.get_floor(message.subject)
        ]
        if not freed:
            return []
        # An acknowledgement that precedes its probe fails the survey. The newest messages are the
        # likeliest to be acknowledged soon, so they go first.
        sequences = sorted(self._held - self._probed, reverse=True)
        self._probed.update(sequences)
        self._progressed_at = monotonic()
        tokens = freed[0].reply.split(".")
        prefix = ".".join(tokens[:4] if len(tokens) == 9 else tokens[:6])
        nak = b'-NAK {"delay":%d}' % self._ack_wait
        # After the prefix: delivery count, sequence, delivery number, timestamp and backlog.
        return [Outgoing(f"{prefix}.1.{seq}.{self._serial}.0.0", nak) for seq in sequences]

    def add_advisory(self, data: bytes) -> None:
        """Count the message that the server's advisory about a NAK shows to be pending."""
        advisory = msgspec.json.decode(data)
        seq = advisory["stream_seq"]
        if datetime.fromisoformat(advisory["timestamp"]) <= self._counted_at:
            return  # the message may have been acknowledged between that NAK and the count
        if seq in self._probed and seq not in self._confirmed:
            self._confirmed.add(seq)
            self._progressed_at = monotonic()

    def get_floor(self, subject: str) -> int:
        """Return up to where a subject is acknowledged, provided that the survey completes."""
        return self._floors.get(_hash(subject), self.delivered)


def _hash(subject: str) -> int:
    return zlib.crc32(subject.encode())
