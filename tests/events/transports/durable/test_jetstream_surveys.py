"""On NATS, a stale copy of an acknowledged event neither reorders nor stalls another key.

The events "first" and "second" share a key. A silent `Peer` holds the first, and the worker gets
the second. "retry" holds the consumer's floor back, so that only a survey can free the second.
"""

import asyncio
import json
import zlib
from contextlib import AsyncExitStack, asynccontextmanager, closing, suppress
from types import SimpleNamespace
from unittest.mock import AsyncMock

import msgspec
import pytest

from tests.events.transports.durable.support import (
    NatsBackend,
    drained,
    item,
    make_bus,
    record,
    until,
)
from tests.support.nats_servers import nats_server
from tidegate.backends.nats.connection import Connection, NatsUrl, Outgoing
from tidegate.backends.nats.jetstream import digest
from tidegate.events.transports.jetstream.survey import Survey
from tidegate.events.transports.jetstream.surveyor import Surveyor

pytestmark = pytest.mark.backends


def read_seq(message):
    return int(message.reply.split(b".")[-4])


class Link:
    """A proxy that holds a client's traffic from the next `trigger` on, until that changes."""

    def __init__(self, port):
        self.trigger = None
        self._held_for = None  # the trigger that the held data matched
        self._port = port
        self._tasks = []

    async def __aenter__(self):
        self._server = await asyncio.start_server(self._connect, "127.0.0.1", 0)
        self.url = f"nats://127.0.0.1:{self._server.sockets[0].getsockname()[1]}"
        return self

    async def __aexit__(self, *_):
        self._server.close()
        await asyncio.wait(self._tasks, timeout=30)

    @property
    def is_holding(self):
        return self.trigger is not None and self._held_for == self.trigger

    async def hold(self, trigger):
        """Release what is held, and wait for ``trigger``, which cannot slip through in between."""
        self.trigger = trigger
        await until(lambda: self.is_holding)

    async def _connect(self, reader, writer):
        self._tasks.append(asyncio.current_task())
        responses, requests = await asyncio.open_connection("127.0.0.1", self._port)
        await asyncio.gather(self._forward(reader, requests), self._forward(responses, writer))

    async def _forward(self, reader, writer):
        with closing(writer), suppress(OSError):
            while data := await reader.read(65536):
                if self.trigger and self.trigger in data:
                    self._held_for = self.trigger
                    await until(lambda: not self.is_holding)
                    self._held_for = None
                writer.write(data)


class Peer:
    """Another worker of the group. Its announcements never arrive."""

    def __init__(self, server, bus):
        self.server = server
        self.bus = bus
        self.connection = Connection(NatsUrl.parse(server.url), 30)
        self.name = self.read_consumer()["name"]
        self.reported = []  # the messages in its response to a survey
        self.ignores_probes = False
        self.surveys = 0
        self.probe_requests = 0
        self.advisories = []
        self._pulled = []

    async def open(self):
        await self.connection.open()
        await self.connection.subscribe("peer", self._on_message)
        await self.connection.subscribe(f"tidegate.held.v1.{self.name}", self._on_survey)
        advisories = "$JS.EVENT.ADVISORY.CONSUMER.MSG_NAKED.>"
        await self.connection.subscribe(advisories, self._on_advisory)

    def read_consumer(self):
        return self.server.api("CONSUMER.LIST.tidegate_events")["consumers"][0]

    def configure(self, config):
        operation = f"CONSUMER.CREATE.tidegate_events.{self.name}"
        result = self.server.api(operation, stream_name="tidegate_events", config=config)
        assert "error" not in result

    def recreate_consumer(self, start=1):
        config = self.read_consumer()["config"]
        config["metadata"]["instance"] = "new"
        self.server.api(f"CONSUMER.DELETE.tidegate_events.{self.name}")
        self.configure(config | {"opt_start_seq": start})

    async def publish(self, *names):
        for name in names:
            await self.bus.publish(item(name), key="k" if name in ("first", "second") else name)

    async def pull(self, count):
        self._pulled = []
        subject = f"$JS.API.CONSUMER.MSG.NEXT.tidegate_events.{self.name}"
        await self.connection.send(Outgoing(subject, b"%d" % count), "peer")
        await until(lambda: len(self._pulled) == count)
        return self._pulled

    async def respond(self, message, response=b"+ACK"):
        deadline = asyncio.get_running_loop().time() + 30
        await self.connection.request([Outgoing(message.reply.decode(), response)], deadline)

    async def _on_message(self, message):
        self._pulled.append(message)

    async def _on_advisory(self, message):
        self.advisories.append(message)

    async def _on_survey(self, message):
        instance, survey_id, held = msgspec.msgpack.decode(message.data)
        if held is not None:
            return
        if survey_id.endswith(".probe"):
            self.probe_requests += 1
            if not self.ignores_probes:
                for copy in self.reported:
                    await self.connection.send(Outgoing(copy.reply.decode(), b"-NAK 10m"))
        else:
            self.surveys += 1
            held = {read_seq(copy): zlib.crc32(copy.subject) for copy in self.reported}
            response = msgspec.msgpack.encode((instance, survey_id, held))
            await self.connection.send(Outgoing(message.subject.decode(), response))


@pytest.fixture
async def peer(nats, monkeypatch):
    monkeypatch.setattr("tidegate.events.transports.jetstream.subscription._PULL_SECONDS", 0.2)
    async with run_peer(nats) as peer:
        yield peer


@asynccontextmanager
async def run_peer(nats):
    creator = make_bus(nats, claim_idle=600)
    record(creator)
    async with creator:
        pass
    async with make_bus(nats) as bus:
        peer = Peer(nats.server, bus)
        await peer.open()
        yield peer
        await peer.connection.close()


@asynccontextmanager
async def run_worker(server):
    """Yield the events whose calls have started. Those of "retry" and "copy" do not return."""
    bus = make_bus(NatsBackend(server), claim_idle=600, request_timeout=30)
    started = []
    may_finish = asyncio.Event()

    @bus.on("item", group="g", concurrency=4)
    async def handler(data):
        started.append(data)
        if data in ("retry", "copy"):
            await may_finish.wait()

    async with bus:
        try:
            yield started
        finally:
            may_finish.set()


async def check_second_waits(peer, started):
    wanted = peer.surveys + 2
    await until(lambda: peer.surveys >= wanted or "second" in started)
    assert "second" not in started


async def check_second_follows(first, peer, started):
    await check_second_waits(peer, started)
    await peer.respond(first)
    await until(lambda: "second" in started)
    assert len(started) == len(set(started))


@pytest.mark.parametrize("responds", [True, False])
async def test_an_ordinary_wait_probes_no_other_workers_events(peer, responds):
    await peer.publish("retry", "first", "second")
    retry, first = await peer.pull(2)
    peer.reported = [retry, first] if responds else [retry]
    async with run_worker(peer.server) as started:
        await check_second_waits(peer, started)
        probed = {json.loads(advisory.data)["stream_seq"] for advisory in peer.advisories}
        assert probed.isdisjoint([read_seq(retry), read_seq(first)])
        await peer.respond(first)
        peer.reported = [retry]
        await until(lambda: started)
    assert started == ["second"]  # the probe has not taken "retry" from its worker


async def test_after_failed_probes_the_next_probes_do_not_wait_for_responses(peer):
    async def count_probe_requests():
        await check_second_waits(peer, started)  # earlier surveys have ended
        before = peer.probe_requests
        await check_second_waits(peer, started)
        return peer.probe_requests - before

    await peer.publish("retry", "first", "copy", "second")
    retry, first, copy = await peer.pull(3)
    peer.reported = [retry, copy]
    await peer.respond(copy)
    async with run_worker(peer.server) as started:
        await until(lambda: peer.probe_requests)
        peer.reported = [retry]  # too few, as when a busy group has acknowledged some meanwhile
        assert await count_probe_requests()
        peer.reported = [retry, first]  # an ordinary wait
        await check_second_waits(peer, started)
        assert not await count_probe_requests()
        peer.reported = [retry]
        await check_second_follows(first, peer, started)


async def test_a_copy_in_a_worker_that_paused_beyond_claim_idle(peer):
    await peer.publish("retry", "copy")
    async with Link(peer.server.port) as link, run_worker(link) as started:
        await until(lambda: "copy" in started)
        await link.hold(b"MSG.NEXT")
        await until(lambda: not peer.read_consumer()["num_waiting"])
        config = peer.read_consumer()["config"]
        peer.configure(config | {"ack_wait": 500_000_000})
        redelivered = await peer.pull(2)
        peer.configure(config)
        for message in redelivered:
            # The delay also cancels another redelivery, which a slow machine may have scheduled.
            await peer.respond(message, b"+ACK" if b"copy" in message.data else b"-NAK 10m")
        await peer.publish("first", "second")
        (first,) = await peer.pull(1)
        link.trigger = None
        await check_second_follows(first, peer, started)


async def test_a_copy_whose_announcement_was_missed(peer):
    await peer.publish("retry", "first", "copy")
    retry, first, copy = await peer.pull(3)
    peer.reported = [retry]
    await peer.respond(copy, b"-NAK")
    async with run_worker(peer.server) as started:
        await until(lambda: "copy" in started)
        await peer.respond(copy)
        await peer.publish("second")
        await check_second_follows(first, peer, started)


@pytest.mark.parametrize("oldest", ["reported", "unreported", "acknowledged"])
async def test_a_blocked_copy_does_not_look_like_missing_advisories(
    peer, oldest, caplog, monkeypatch
):
    monkeypatch.setattr("tidegate.events.transports.jetstream.surveyor._MAX_SILENT_CHECKS", 1)
    await peer.publish("retry", "first", "copy", "copy")
    retry, first, earlier = await peer.pull(3)
    peer.reported = [earlier if oldest == "unreported" else retry]
    # Otherwise the peer also probes "retry", which may precede the worker's check.
    peer.ignores_probes = oldest == "acknowledged"
    async with Link(peer.server.port) as link:
        link.trigger = b"-NAK"  # the worker's first probe, of the later "copy"
        async with run_worker(link) as started:
            await until(lambda: link.is_holding)
            await peer.respond(earlier)
            tokens = earlier.reply.split(b".")
            tokens[-4] = b"%d" % (read_seq(earlier) + 1)
            await peer.respond(earlier._replace(reply=b".".join(tokens)))
            if oldest == "acknowledged":
                await link.hold(b".0.0 _INBOX")  # the request that probes "retry"
                await peer.respond(retry)
                peer.ignores_probes = False
            link.trigger = None
            await check_second_waits(peer, started)
            surveys = peer.surveys
            await until(lambda: peer.surveys > surveys or started)  # the last check has ended
            assert bool(peer.advisories) == (oldest == "reported")
            await peer.publish("second")
            await check_second_waits(peer, started)
            peer.reported = [retry]
            await peer.respond(first)
            await until(lambda: "second" in started)
    assert "receives no advisories" not in caplog.text


async def test_a_copy_that_a_worker_of_the_deleted_consumer_acknowledges(peer):
    await peer.publish("retry", "first", "copy")
    *_, copy = await peer.pull(3)
    peer.recreate_consumer()
    retry, first = await peer.pull(2)
    peer.reported = [retry]
    async with run_worker(peer.server) as started:
        await until(lambda: "copy" in started)
        await peer.respond(copy)
        await peer.publish("second")
        await check_second_follows(first, peer, started)


async def test_a_copy_that_the_new_consumer_delivers_between_two_surveys(peer):
    await peer.publish("retry", "first", "second", "copy")
    *_, old_copy = await peer.pull(4)
    peer.recreate_consumer()
    config = peer.read_consumer()["config"]
    peer.configure(config | {"max_ack_pending": 3})  # withholds "copy"
    retry, first = await peer.pull(2)
    peer.reported = [retry]
    async with Link(peer.server.port) as link, run_worker(link) as started:
        await check_second_waits(peer, started)
        await link.hold(b"MSG.NEXT")
        await until(lambda: not peer.read_consumer()["num_waiting"])
        peer.configure(config)
        (copy,) = await peer.pull(1)
        await peer.respond(old_copy)
        peer.reported = [retry, copy]
        link.trigger = None
        await check_second_waits(peer, started)  # the link may have held an earlier survey
        await check_second_follows(first, peer, started)


async def test_a_copy_in_the_response_of_another_worker(peer):
    await peer.publish("retry", "first", "copy", "second")
    retry, first, copy = await peer.pull(3)
    peer.reported = [retry, copy]
    await peer.respond(copy)
    async with run_worker(peer.server) as started:
        await check_second_follows(first, peer, started)


async def test_advisories_resume_after_a_reconnect(peer, caplog):
    await peer.publish("retry", "first", "second")
    retry, first = await peer.pull(2)
    peer.reported = [retry]
    async with run_worker(peer.server) as started:
        await check_second_waits(peer, started)
        peer.server.drop_connections()
        await check_second_waits(peer, started)
        await check_second_follows(first, peer, started)
    assert "receives no advisories" not in caplog.text


async def test_a_key_passes_a_retry_once_advisories_are_refused(peer, caplog, monkeypatch):
    async def refuse(connection, subject, _handler, queue):
        await connection.unsubscribe(subject, queue)
        return False

    await peer.publish("retry", "first", "second")
    retry, first = await peer.pull(2)
    peer.reported = [retry]
    async with run_worker(peer.server) as started:
        await check_second_waits(peer, started)  # the worker has received an advisory
        monkeypatch.setattr(Connection, "try_subscribe", refuse)
        await check_second_follows(first, peer, started)
    assert "receives no advisories" in caplog.text


async def test_a_late_advisory_does_not_confirm_a_copy(peer):
    await peer.publish("retry", "first", "copy", "second")
    retry, first, copy = await peer.pull(3)
    peer.reported = [retry, copy]
    await peer.respond(copy, b"-NAK 10m")
    (late,) = await until(lambda: peer.advisories)
    await peer.respond(copy)

    async def deliver_late(advisory):
        if json.loads(advisory.data)["stream_seq"] == read_seq(retry):
            await peer.connection.send(Outgoing(late.subject.decode(), late.data))

    await peer.connection.subscribe(late.subject.decode(), deliver_late)
    async with run_worker(peer.server) as started:
        await check_second_follows(first, peer, started)


async def test_a_new_consumer_does_not_confirm_the_survey_of_the_deleted_one(peer):
    await peer.publish("retry", "first", "copy", "second")
    retry, first, copy = await peer.pull(3)
    peer.reported = [retry, copy]
    await peer.respond(copy)
    async with Link(peer.server.port) as link, run_worker(link) as started:
        await link.hold(b".probe")  # the request that makes each worker probe
        peer.recreate_consumer()
        await peer.pull(4)  # "copy" is pending again
        link.trigger = None
        await check_second_follows(first, peer, started)


async def test_a_new_consumers_delivery_numbers_do_not_continue_the_old_ones(peer):
    await peer.publish("handled")
    async with Link(peer.server.port) as link, run_worker(link) as started:
        await drained(peer.bus)
        await link.hold(b"MSG.NEXT")
        peer.recreate_consumer(start=peer.read_consumer()["ack_floor"]["stream_seq"] + 1)
        await peer.publish("first", "second")
        (first,) = await peer.pull(1)
        link.trigger = None  # the worker had delivery 1, and now gets the new consumer's 2
        await check_second_follows(first, peer, started)


async def test_a_late_probe_does_not_renew_the_events_of_a_stopped_worker(peer):
    await peer.publish("retry", "first", "second")
    retry, first = await peer.pull(2)
    async with (
        Link(peer.server.port) as link,
        run_worker(link) as started,
        AsyncExitStack() as other,
    ):
        await check_second_waits(peer, started)
        await link.hold(b"MSG.NEXT")
        await until(lambda: not peer.read_consumer()["num_waiting"])
        await peer.bus.publish(item("released"), key="retry")
        await other.enter_async_context(run_worker(peer.server))
        await until(lambda: peer.read_consumer()["num_ack_pending"] == 4)
        link.trigger = b".probe"  # the request that makes each worker probe
        peer.reported = [retry]
        await peer.respond(first)
        await until(lambda: link.is_holding)
        await asyncio.sleep(0.3)  # the held worker's last pull expires
        await other.aclose()
        link.trigger = None
        await peer.respond(retry)
        await until(lambda: "released" in started)


@pytest.mark.parametrize(
    ("elapsed", "inherited_to", "counts"), [(1, 0, True), (30, 0, False), (1, 6, False)]
)
def test_only_an_event_that_cannot_have_a_copy_counts_unconfirmed(elapsed, inherited_to, counts):
    def start_survey(second, delivered):
        info = {
            "delivered": {"stream_seq": delivered, "consumer_seq": delivered},
            "num_ack_pending": 1,
            "config": {"ack_wait": 30 * 10**9},
            "ts": f"2026-01-01T00:00:{second:02}Z",
        }
        return Survey(info, can_confirm=True)

    survey = start_survey(elapsed, 6)
    survey.trust_new_messages(start_survey(0, 5), inherited_to)
    survey.add_response({5: 0})
    assert not survey.is_complete
    survey.add_response({6: 0})
    assert survey.is_complete == counts


async def survey_without_advisories(monkeypatch, probe_status):
    """Return a surveyor whose only pending message is reported, but never confirmed."""
    monkeypatch.setattr("tidegate.events.transports.jetstream.surveyor._SURVEY_SECONDS", 0)
    connection = AsyncMock(timeout=30)
    connection.request.return_value = SimpleNamespace(status=probe_status)
    blocked = SimpleNamespace(reply="$JS.ACK.stream.consumer.1.2.2.0.0", subject="k", blocker=1)
    surveyor = Surveyor(connection, "surveys", lambda: [blocked], AsyncMock(return_value=2))
    info = {
        "delivered": {"stream_seq": 2, "consumer_seq": 2},
        "num_ack_pending": 1,
        "config": {"ack_wait": 30 * 10**9},
        "ts": "2026-01-01T00:00:01Z",
    }
    for _ in range(4):  # the second and third check for advisories
        surveyor.survey = None
        await surveyor.start_if_due(info)
        await surveyor.add_response(surveyor.survey.id, {2: 0})
    return surveyor


async def test_a_probe_without_responders_does_not_look_like_missing_advisories(monkeypatch):
    surveyor = await survey_without_advisories(monkeypatch, probe_status=503)
    assert not surveyor.survey.is_complete


async def test_an_advisory_makes_the_current_survey_need_confirmations_again(monkeypatch):
    surveyor = await survey_without_advisories(monkeypatch, probe_status=0)
    assert surveyor.survey.is_complete
    surveyor.note_advisory(b'{"stream_seq": 1, "timestamp": "2026-01-01T00:00:00Z"}')
    assert not surveyor.survey.is_complete
    surveyor.note_advisory(b'{"stream_seq": 2, "timestamp": "2026-01-01T00:00:02Z"}')
    assert surveyor.survey.is_complete


NAKS = f"$JS.EVENT.ADVISORY.CONSUMER.MSG_NAKED.tidegate_events.g_item_{digest('g item')[:12]}"
RESTRICTIONS = {
    "permissions": ('subscribe: ["tidegate.>", "_INBOX.>", "$JS.EVENT.ADVISORY.STREAM.>"]', -1),
    "withheld": (f'subscribe: {{deny: "{NAKS}"}}', -1),
    "subscriptions": ('subscribe: ">"', 11),  # five for the connection, and three for each handler
}
ACCOUNT = """
accounts { APP {
  jetstream: enabled
  users: [{user: app, password: app}, {user: worker, password: worker, permissions: {%s}}]
  limits: {max_subscriptions: %d}
} }
no_auth_user: app
"""


@pytest.mark.parametrize("restriction", RESTRICTIONS)
async def test_a_key_passes_a_retry_in_an_account_without_advisories(restriction, caplog):
    with nats_server(accounts=ACCOUNT % RESTRICTIONS[restriction]) as server:
        login = SimpleNamespace(url=server.url.replace("//", "//worker:worker@"))
        bus = make_bus(NatsBackend(login), claim_idle=600, request_timeout=30)
        seen = record(bus)
        record(bus, "other")
        async with run_peer(NatsBackend(server)) as peer:
            await peer.publish("retry", "first", "second")
            retry, first = await peer.pull(2)
            peer.reported = [retry]
            async with bus:
                await check_second_follows(first, peer, seen)
    (warning,) = [text for text in caplog.messages if "NATS" in text]
    assert "receives no advisories" in warning
