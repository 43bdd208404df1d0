"""One request of a client: what it was doing at a removal, and what it received afterwards."""

import asyncio
import json
from dataclasses import dataclass
from urllib.parse import urlencode

from tests.removals.apps import PATH
from tests.removals.broker import Record
from tests.removals.clock import now
from tests.removals.judge import Disclosure, Stage, Surface
from tests.removals.scenario import Fault
from tests.stream.driver import Exchange
from tidegate.sse import Decoder

NOTE = "note"  # the type of the events that only a team's members may receive


@dataclass
class User:
    channel: str
    team: str  # the team's channel
    is_member: bool = True
    visit: Visit | None = None  # the latest


@dataclass
class Removal:
    """A removal that came after a request had read the membership.

    Attributes:
        stage: ``None`` if the request was waiting for a subscribe; see `Visit.find_stage`.
        is_undone: the user is a member again, so further events are no disclosures.
    """

    mark: Record
    stage: Stage | None
    is_undone: bool = False


class Visit(Exchange):
    """Sends a request to a server, plays its login, and collects its disclosures.

    Attributes:
        channels: what the request has read from the membership, once it has.
        removal: the first removal since then.
        last_note_at: when the newest note that it has received was stored.
        has_ungranted_event: it has received an event of a channel that its login did not grant.
    """

    def __init__(self, scenario, store, server, user, cursor, rng):
        headers = [(b"host", b"localhost"), (b"accept", b"text/event-stream")]
        if cursor:
            headers.append((b"last-event-id", cursor.encode()))
        query = urlencode({"channel": [user.channel, user.team]}, doseq=True)
        super().__init__(path=PATH, query=query.encode(), headers=headers, visit=self)
        self.user = user
        self.has_cursor = bool(cursor)
        self.decoder = Decoder(last_event_id=cursor)
        self.retry_seconds = 3.0
        self.channels = None
        self.removal = None
        self.disclosures = []
        self.response_at = None
        self.last_note_at = 0.0
        self.has_ungranted_event = False
        self.has_left = False
        self.is_over = False
        self._scenario = scenario
        self._store = store
        self._server = server
        self._rng = rng
        self._stage = None  # set as the request proceeds, and cleared until its response starts
        self._reads_in = Stage.LOGIN
        if scenario.surface is Surface.LIVE:
            stages = [Stage.WRAPPER, Stage.MIDDLEWARE, Stage.LOGIN]
            (self._reads_in,) = rng.choices(stages, weights=[1, 3, 3])

    async def run(self):
        try:
            await self._server.app(self.scope, self.receive, self.send)
        finally:
            self.is_over = True

    def leave(self):
        self.has_left = True
        self.disconnect()

    # -- called by the application ---------------------------------------------------------

    async def pass_through(self, stage):
        """Enter a stage, and read the membership if this request does so there."""
        self._stage = stage
        if stage is self._reads_in:
            self.channels = (self.user.channel,)
            if self.user.is_member:
                self.channels += (self.user.team,)
        if stage in (self._reads_in, Stage.LOGIN):
            is_slow = self._scenario.has(Fault.SLOW_LOGINS) and self._rng.random() < 0.4
            await asyncio.sleep(self._rng.uniform(0, 2.5 if is_slow else 0.02))

    async def log_in(self):
        await self.pass_through(Stage.LOGIN)
        self._stage = None
        return self.channels

    async def send(self, message):
        if message["type"] == "http.response.start":
            self.response_at = now()
            self._stage = Stage.OPEN
            return
        for frame in self.decoder.feed(message.get("body", b"")):
            if frame.type == NOTE:
                self._receive_note(json.loads(frame.data))
        if self.decoder.retry is not None:
            self.retry_seconds = self.decoder.retry / 1000

    # -- removals --------------------------------------------------------------------------

    @property
    def has_team(self):
        return self.channels is not None and self.user.team in self.channels

    def note_removal(self, mark):
        """Record the mark that the broker has just stored, if it concerns this request."""
        if self.is_over or self.removal is not None or not self.has_team:
            return
        stage = self._stage
        if stage is None and mark.channel in self._server.broker.confirmed:
            stage = Stage.JOINING
        self.removal = Removal(mark, stage)

    def find_stage(self):
        """Return the stage at the removal. Only hindsight shows which subscribe succeeded."""
        if self.removal.stage is not None:
            return self.removal.stage
        mark = self.removal.mark
        for subscribe in self._server.broker.subscribes[mark.channel]:
            if subscribe.start <= mark.stored_at <= subscribe.end:
                return Stage.SUBSCRIBING
        return Stage.POSTPONED

    def _receive_note(self, envelope):
        note = self._store.records[envelope["id"]]
        self.last_note_at = max(self.last_note_at, note.stored_at)
        if note.channel not in self.channels:
            self.has_ungranted_event = True
        if self.removal is None or self.removal.is_undone:
            return
        if note.event.position > self.removal.mark.event.position:
            self.disclosures.append(self._describe_disclosure(note))

    def _describe_disclosure(self, note):
        mark = self.removal.mark
        broker = self._server.broker
        notified_at = None
        if broker in mark.notified_at:
            notified_at = mark.notified_at[broker] - mark.stored_at
        return Disclosure(
            surface=self._scenario.surface,
            stage=self.find_stage(),
            received_at=now() - mark.stored_at,
            response_at=self.response_at - mark.stored_at,
            left_history_at=mark.left_history_at - mark.stored_at,
            notified_at=notified_at,
            is_lost=broker in mark.lost_for,
            follows_loss=broker in mark.follows_loss_for,
            is_other_channel=mark.channel != note.channel,
        )
