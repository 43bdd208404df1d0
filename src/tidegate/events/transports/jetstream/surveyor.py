"""Runs one worker's surveys, and responds to those of the group's other workers.

The probe that confirms a message is a NAK with a delay of ``ack_wait``. It renews a pending
message, as its worker does anyway, and causes an advisory. For an acknowledged message, it does
nothing. Each worker probes its own messages, so that no probe renews what it has just released.
"""

from __future__ import annotations

import asyncio
import logging
from typing import TYPE_CHECKING, Any, Final

import msgspec

from tidegate._internal.clock import monotonic
from tidegate.backends.nats.connection import Outgoing
from tidegate.events.transports.jetstream.survey import Survey
from tidegate.events.transports.jetstream.survey_messages import SurveyMessage

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Iterable

    from tidegate.backends.nats.connection import Connection
    from tidegate.events.transports.jetstream.held_message import HeldMessage


_LOG: Final = logging.getLogger("tidegate.events")
_SURVEY_SECONDS: Final = 0.5
_MAX_SILENT_CHECKS: Final = 2
_PROBE_SUFFIX: Final = ".probe"
"""Marks the id of a request to probe."""


class Surveyor:
    """Starts a `Survey` while messages are blocked.

    Attributes:
        survey: the one in progress.
        has_advisories: an advisory has arrived, and the subscription was not refused since.
        inherited_to: a deleted consumer may have delivered the messages up to this sequence.
    """

    def __init__(
        self,
        connection: Connection,
        subject: str,
        list_blocked: Callable[[], list[HeldMessage]],
        find_oldest_pending: Callable[[], Awaitable[int]],
    ) -> None:
        self.survey: Survey | None = None
        self.has_advisories = False
        self.inherited_to = 0
        self._connection = connection
        self._subject = subject
        self._list_blocked = list_blocked
        self._find_oldest_pending = find_oldest_pending
        self._instance = ""
        self._probe = b""
        self._started_at = 0.0
        self._previous: Survey | None = None
        self._silent_checks = 0

    def note_config(self, config: dict[str, Any]) -> None:
        """Follow the consumer's current configuration."""
        self._instance = config["metadata"].get("instance", "")
        self._probe = b'-NAK {"delay":%d}' % config["ack_wait"]

    def note_advisory(self, data: bytes) -> None:
        """Count the server's advisory about a NAK."""
        self.has_advisories = True
        self._silent_checks = 0
        if self.survey:
            self.survey.can_confirm = True
            self.survey.add_advisory(data)

    def reset(self) -> None:
        """Forget the surveys so far."""
        self.survey = self._previous = None

    async def start_if_due(self, info: dict[str, Any]) -> None:
        """Start a survey from the consumer's state ``info``, which was just read."""
        if self.survey and self.survey.has_failed:
            self.survey = None
        if self.survey or monotonic() < self._started_at + _SURVEY_SECONDS:
            return
        blocked = self._list_blocked()
        if not blocked:
            return
        survey = Survey(info, can_confirm=self._silent_checks < _MAX_SILENT_CHECKS)
        if previous := self._previous:
            survey.trust_new_messages(previous, self.inherited_to)
        self.survey = self._previous = survey
        self._started_at = monotonic()
        await self._send(survey.id)
        # An acknowledgement between the count and the probes fails a survey, and waiting for the
        # responses doubles that time. So once probes were needed, they follow the request at once.
        if previous and previous.is_probing and previous.could_free(blocked):
            await self._request_probes(survey)
        reply = blocked[-1].reply
        is_in_doubt = not self.has_advisories and await self._is_probe_silent(reply)
        if is_in_doubt and previous and survey.can_confirm:
            await self._check_advisories(reply, previous)

    async def respond(self, request: SurveyMessage, held: Iterable[HeldMessage]) -> None:
        """Report or probe the messages that this worker holds."""
        if not request.survey_id.endswith(_PROBE_SUFFIX):
            await self._send(request.survey_id, Survey.build_response(held))
            return
        for message in held:
            if message.seq:
                await self._connection.send(Outgoing(message.reply, self._probe))

    async def add_response(self, survey_id: str, held: dict[int, int]) -> None:
        """Count a worker's response, if it belongs to the survey in progress."""
        survey = self.survey
        if survey and survey_id == survey.id:
            survey.add_response(held)
            if not survey.is_probing and survey.needs_probes(self._list_blocked()):
                await self._request_probes(survey)

    async def _request_probes(self, survey: Survey) -> None:
        if survey.can_confirm:
            survey.is_probing = True
            await self._send(survey.id + _PROBE_SUFFIX)

    async def _is_probe_silent(self, reply: str) -> bool:
        # The server sends a probe's advisory before its response.
        deadline = asyncio.get_running_loop().time() + self._connection.timeout
        response = await self._connection.request([Outgoing(reply, self._probe)], deadline)
        return not self.has_advisories and not response.status

    async def _check_advisories(self, own_reply: str, previous: Survey) -> None:
        # An account import or a leaf node can withhold advisories without an error. A stale copy
        # causes none either, so only a message that is known to be pending can reveal that.
        seq = await self._find_oldest_pending()
        if not previous.is_held(seq):
            return  # its worker may be gone, and a probe would delay its redelivery
        is_silent = await self._is_probe_silent(_build_reply(own_reply, seq, previous.serial))
        if not is_silent or await self._find_oldest_pending() != seq:
            return
        self._silent_checks += 1
        if self._silent_checks == _MAX_SILENT_CHECKS:
            _LOG.warning(
                "This worker receives no advisories from NATS, so an event may overtake another "
                "of its key after a worker has paused beyond claim_idle. Allow it one more "
                "subscription per handler, to $JS.EVENT.ADVISORY.CONSUMER.>"
            )

    async def _send(self, survey_id: str, held: dict[int, int] | None = None) -> None:
        data = msgspec.msgpack.encode(SurveyMessage(self._instance, survey_id, held))
        await self._connection.send(Outgoing(self._subject, data))


def _build_reply(own_reply: str, seq: int, serial: int) -> str:
    """Return the reply subject of another message of the same consumer."""
    tokens = own_reply.split(".")
    prefix = ".".join(tokens[:4] if len(tokens) == 9 else tokens[:6])
    # After the prefix: delivery count, sequence, delivery number, timestamp and backlog.
    return f"{prefix}.1.{seq}.{serial}.0.0"
