"""Keeps each key in order while several workers pull from one durable consumer.

Each type and key has its own subject. A message is ready when its predecessor on that subject is
acknowledged or already queued in this worker. Workers announce their acknowledgements to each
other. One that missed or forgot an announcement gets the answer from the consumer's acknowledgement
floor or, while a retry holds the floor back, from a `Survey`.
"""

from __future__ import annotations

from itertools import islice
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from tidegate.backends.nats.jetstream import Stream
    from tidegate.events.transports.jetstream.held_message import HeldMessage
    from tidegate.events.transports.jetstream.survey import Survey


_MAX_SUBJECTS: Final = 50_000


class KeyOrder:
    """One worker's knowledge of the group's progress.

    Attributes:
        floor: the group has acknowledged everything up to this sequence.
        survey: the last complete one, until the floor has passed it.
    """

    def __init__(self, stream: Stream, floor: int = 0) -> None:
        self.floor = floor
        self.survey: Survey | None = None
        self._stream = stream
        # By subject, the newest sequence that `mark_passed` got. The last subject is the latest.
        self._passed: dict[str, int] = {}
        self._pruned_to = floor
        # This worker has received every delivery after `_after`, up to the sequence `_last_seq`.
        self._after = self._last_seq = self._last_serial = 0

    def receive(self, seq: int, serial: int, *, redelivered: bool) -> int:
        """Note the consumer's delivery number ``serial``, and return `HeldMessage.after`."""
        # The consumer numbers its deliveries to all workers. After a skipped number, a redelivery
        # or a step back, another worker may hold earlier messages, so the unbroken range starts
        # again.
        if redelivered or serial != self._last_serial + 1 or seq <= self._last_seq:
            self._after = seq - 1
        self._last_seq = seq
        self._last_serial = -1 if redelivered else serial
        return self._after

    def reset_serial(self) -> None:
        """Note that the consumer was deleted. Its successor numbers its deliveries from 1 again."""
        self._last_serial = -1

    def mark_passed(self, subject: str, seq: int) -> None:
        """Note that a message is acknowledged, or queued in this worker."""
        self._passed[subject] = max(seq, self._passed.pop(subject, 0))
        if len(self._passed) > _MAX_SUBJECTS:
            # One survey makes up for all the subjects that are forgotten here.
            self._passed = dict(islice(self._passed.items(), _MAX_SUBJECTS // 2, None))

    def mark_idle(self) -> None:
        """Note that this worker has acknowledged everything it received."""
        # If its unbroken range reaches back to the floor, no other worker holds a message between.
        if self._after <= self.floor < self._last_seq:
            self.floor = self._last_seq

    def set_floor(self, floor: int) -> None:
        """Adopt the server's floor."""
        self.floor = floor
        if floor != self._pruned_to:
            self._pruned_to = floor
            self._passed = {subject: seq for subject, seq in self._passed.items() if seq > floor}
        if self.survey and self.survey.delivered <= floor:
            self.survey = None

    def check(self, delivery: HeldMessage) -> bool | None:
        """Return whether a subject's oldest waiting message is ready; ``None`` needs `look_up`."""
        passed = self._get_passed(delivery)
        if passed >= delivery.after:
            return True  # any predecessor has passed, or came to this worker and is queued
        if delivery.blocker >= delivery.seq:
            return True  # `look_up` has found no predecessor
        if passed < delivery.blocker:
            return False
        return None  # no predecessor is known yet, or the known one has passed

    async def look_up(self, delivery: HeldMessage) -> None:
        """Ask the stream for the subject's first message that has not passed."""
        start = self._get_passed(delivery) + 1
        found = await self._stream.get(next_by_subj=delivery.subject, seq=start)
        delivery.blocker = found.seq if found else delivery.seq

    def _get_passed(self, delivery: HeldMessage) -> int:
        surveyed = self.survey.get_floor(delivery.subject) if self.survey else 0
        return max(self.floor, surveyed, self._passed.get(delivery.subject, 0))
