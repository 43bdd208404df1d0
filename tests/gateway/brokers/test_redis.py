"""Behavior of the Redis broker beyond the common contract."""

import asyncio
import math
import random
import re
import time
from collections import Counter, defaultdict
from contextlib import closing, suppress

import pytest

from tests.gateway.brokers.redis_support import running
from tests.support.certificates import make_certificate
from tests.support.ports import free_port
from tests.support.redis_servers import redis_cluster, redis_sentinel, redis_server
from tests.support.servers import eventually
from tidegate import Gateway
from tidegate.backends.redis import connection
from tidegate.backends.redis.client import RedisUrl
from tidegate.errors import BrokerUnavailable, ConfigError
from tidegate.gateway.brokers.redis import RedisBroker
from tidegate.gateway.cluster import Revocation
from tidegate.gateway.namespaces import Namespaces
from tidegate.gateway.node.node import Node
from tidegate.gateway.publish.publishing import Publishable
from tidegate.gateway.subscription.stream_request import StreamRequest
from tidegate.gateway.wire.position import number_of
from tidegate.testing.broker_harness import assert_linked, requests_for, stored
from tidegate.testing.sinks import RecordingSink

META, HISTORY, TOPIC = (f"tidegate:{{0}}:{kind}:a" for kind in ("meta", "history", "events:0"))
DAY = 86_400


@pytest.fixture
def redis():
    with redis_server() as server:
        yield server


@pytest.fixture
async def broker(redis):
    async with running(redis.url) as started:
        yield started


async def publish(broker, data="x", **options):
    return (await broker.publish(requests_for("a", [data], **options)))[0]


async def assert_delivers(gateway):
    async with gateway, gateway.subscribe("a") as events:
        result = await gateway.publish("a", "tick")
        assert [(await anext(events)).type for _ in range(2)] == ["stream_open", "tick"]
        assert (await gateway.history("a")).head.position == result.id


@pytest.mark.slow
async def test_tls_acl_user_database_and_prefix(tmp_path, monkeypatch):
    # Debian's trust store can hold another certificate named localhost, which would shadow ours.
    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path))
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "none"))
    certificate, key = make_certificate(tmp_path)
    port = free_port()
    with redis_server(
        f"tls-port {port}",
        f"tls-cert-file {certificate}",
        f"tls-key-file {key}",
        f"tls-ca-cert-file {certificate}",
        "user app on >p@ss ~shop:* &shop:* +@all -@dangerous +info",
    ):
        advice = "certificate verify failed.*ssl_ca_certs.*ssl_cert_reqs"
        with pytest.raises(BrokerUnavailable, match=advice):
            await RedisBroker(f"rediss://127.0.0.1:{port}").start(RecordingSink())
        tls = f"ssl_ca_certs={certificate}&ssl_certfile={certificate}&ssl_keyfile={key}"
        tls += "&ssl_min_version=772&ssl_ciphers=HIGH"
        await assert_delivers(Gateway(f"rediss://app:p%40ss@127.0.0.1:{port}/2?prefix=shop:&{tls}"))


@pytest.mark.slow
async def test_tls_eof_while_reading_is_paused_logs_no_error(tmp_path, caplog):
    class SlowListener:
        busy = True

        def on_push(self, _, push):
            while self.busy and push[0] == b"smessage":
                yield

        def on_closed(self):
            pass

    async def let_it_arrive():  # Too short a wait could hide the fault, but cannot fail the test.
        await asyncio.sleep(0.05)

    certificate, key = make_certificate(tmp_path)
    port, listener = free_port(), SlowListener()
    url = RedisUrl.parse(f"rediss://127.0.0.1:{port}?ssl_cert_reqs=none")
    tls = f"tls-port {port}", f"tls-cert-file {certificate}", f"tls-key-file {key}"
    with redis_server(*tls, "tls-auth-clients no") as redis:
        pubsub = connection.PipelinedConnection(30, listener=listener)
        async with asyncio.timeout(30), asyncio.TaskGroup() as tasks:
            tasks.create_task(pubsub.run(url, url.addresses[0]))
            await pubsub.wait_connected()
            pubsub.send("SSUBSCRIBE", "topic")
            await pubsub.call("PING")
            for _ in range(2):  # the second message pauses reading
                redis.command("SPUBLISH", "topic", "x")
                await let_it_arrive()
            redis.drop_connections("pubsub")
            await let_it_arrive()
            listener.busy = False
    assert isinstance(pubsub.error, ConnectionError)
    assert [record.message for record in caplog.records if record.name == "asyncio"] == []


def test_unix_socket_and_restart_on_another_event_loop():
    with redis_server("unixsocket redis.sock") as redis:
        gateway = Gateway(f"redis+unix://{redis.folder}/redis.sock")
        for _ in range(2):
            asyncio.run(assert_delivers(gateway))


@pytest.mark.backends
@pytest.mark.parametrize("deploy", [redis_sentinel, redis_cluster])
async def test_discovery_with_an_acl_user_skips_a_dead_seed(deploy):
    acl = "user app on >pw ~tidegate:* &tidegate:* +@all -@dangerous +info"
    with deploy(acl) as redis, redis_server() as dead:
        dead.kill()
        await assert_delivers(Gateway(redis.url.replace("//", f"//app:pw@127.0.0.1:{dead.port},")))


@pytest.mark.backends
async def test_cluster_spreads_channels_evenly():
    with redis_cluster() as redis:
        async with running(redis.url) as broker:
            await broker.subscribe(f"user:{n}" for n in range(3000))
            assert all(900 < server.command("DBSIZE") < 1100 for server in redis.primaries)


@pytest.mark.parametrize("rule", ["resetchannels", "resetkeys", "-xtrim", "-@scripting"])
async def test_insufficient_acl_fails_at_startup(redis, rule):
    redis.command("ACL", "SETUSER", "app", "on", ">pw", "~*", "&*", "+@all", rule)
    with pytest.raises(ConfigError, match="Grant the user"):
        await RedisBroker(redis.url.replace("//", "//app:pw@")).start(RecordingSink())


async def test_newer_storage_format_is_refused(redis, broker):
    redis.command("HSET", META, "format", 2)
    assert "storage format 2" in (await publish(broker)).error
    redis.command("SET", "tidegate:{0}:format", 2)
    with pytest.raises(ConfigError, match="storage format 2"):
        await RedisBroker(redis.url).start(RecordingSink())


async def test_eviction_policy_warning(redis, caplog):
    redis.command("CONFIG", "SET", "maxmemory-policy", "volatile-lru")
    async with running(redis.url):
        assert "volatile-lru" in caplog.text


@pytest.mark.parametrize("suffix", ["/1", "?prefix=other:"])
async def test_foreign_messages_are_not_delivered(redis, broker, suffix):
    sink = RecordingSink()
    async with running(redis.url, sink) as listener, running(redis.url + suffix) as other:
        await listener.subscribe(["a"])
        await publish(other)
        assert redis.command("SPUBLISH", TOPIC, "not an event") == 1
        ours = await publish(broker)
        await eventually(lambda: sink.of("a"))
    assert [(event.position, event.prev) for event in sink.of("a")] == [(ours.position, "")]


@pytest.mark.slow
async def test_node_without_a_subscriber_receives_nothing(redis):
    def receivers():
        return redis.command("PUBSUB", "SHARDNUMSUB", TOPIC)[1]

    async with Gateway(redis.url) as first, Gateway(redis.url) as second, second.subscribe("b"):
        async with first.subscribe("a"), first.subscribe("a"):
            assert receivers() == 1
        await eventually(lambda: receivers() == 0)
        await first.publish("a", "tick", "x" * 900_000)
    sent = redis.command("INFO", "stats").partition(b"total_net_output_bytes:")[2].split()[0]
    assert int(sent) < 900_000


async def test_expiry_follows_the_policy(redis, broker):
    await publish(broker, ttl=100, idempotency_key="k", idempotency_ttl=5000)
    last = await publish(broker, ttl=1000)
    assert 900 < redis.command("TTL", HISTORY) <= 1000
    assert 4900 < redis.command("TTL", "tidegate:{0}:idempotency:a/k") <= 5000
    redis.command("EXPIRE", META, 100)
    await broker.heads(["a"])
    assert redis.command("TTL", META) // DAY == 1
    await broker.put_snapshot("a", b"{}", last.position)
    assert redis.command("TTL", META) > 29 * DAY
    await publish(broker)
    assert redis.command("TTL", META) > 29 * DAY


async def test_positions_grow_when_the_clock_is_behind_the_head(redis, broker):
    future = number_of((await publish(broker)).position) + 10**10
    redis.command("HSET", META, "head", f"{future}-7")
    assert number_of((await publish(broker)).position) == future + 1


async def test_stream_ahead_of_its_metadata_defines_the_head(redis, broker):
    await publish(broker)
    old = redis.command("DUMP", META)
    last = await publish(broker)
    redis.command("RESTORE", META, 0, old, "REPLACE")
    assert (await publish(broker)).prev == last.position


async def test_evicted_metadata_starts_a_new_epoch(redis, broker):
    old = await publish(broker)
    redis.command("DEL", META)
    page = await broker.history("a")
    assert (page.epoch != old.epoch, page.publications) == (True, [])


async def test_a_revocation_poll_notices_lost_data(redis, broker):
    lost, new = (Revocation("user", user, math.inf) for user in ("lost", "new"))
    async with broker.open_cluster_stores() as (_, _, revocations):
        assert await revocations.poll_revocations() is None
        keys = redis.command("KEYS", "*revocation*")
        assert len(keys) == 3
        for key in keys:
            assert await revocations.poll_revocations() == []
            redis.command("DEL", key)  # an eviction
            assert await revocations.poll_revocations() is None

        # After a failover to a replica that lacks the entry, the next entry takes its place.
        replica = {key: redis.command("DUMP", key) for key in keys}
        await revocations.add_revocation(lost)
        assert await revocations.poll_revocations() == [lost]
        for key, value in replica.items():
            redis.command("RESTORE", key, 0, value, "REPLACE")
        await revocations.add_revocation(new)
        assert await revocations.poll_revocations() is None


async def test_damaged_channel_does_not_fail_its_batch(redis, broker):
    await publish(broker)
    redis.command("SET", HISTORY, "not a stream")
    batch = [requests_for(channel, [1], idempotency_key="k")[0] for channel in "ab"]
    bad, good = await broker.publish(batch)
    assert bad.code == "broker_error"
    assert (await broker.history("b")).head.position == good.position


async def test_full_redis_rejects_publishes_but_serves_history(redis, broker):
    await publish(broker)
    redis.command("CONFIG", "SET", "maxmemory", 1)
    error = await publish(broker)
    assert (error.code, error.certain) == ("broker_unavailable", True)
    assert "maxmemory" in error.error
    assert len((await broker.history("a")).publications) == 1


async def test_demoted_primary_is_not_used(redis, broker):
    with redis_server() as successor:
        successor.freeze()
        redis.command("REPLICAOF", "127.0.0.1", successor.port)
        assert (await publish(broker)).certain
        with pytest.raises(BrokerUnavailable):
            await broker.history("a")
        redis.command("REPLICAOF", "NO", "ONE")
    stored([await publish(broker)])


@pytest.mark.backends
async def test_timed_out_publish_is_not_resent(redis):
    async with running(redis.url, timeout=2) as broker:
        await publish(broker)
        redis.freeze()
        results = await broker.publish(requests_for("a", range(200)))
        redis.thaw()
    assert Counter(result.certain for result in results) == {False: 128, True: 72}
    async with running(redis.url) as broker:
        events = (await broker.history("a")).publications
    assert_linked(events, prev="")
    assert len(events) in {1, 129}


@pytest.fixture
async def warm_broker(broker, monkeypatch):
    """A broker whose write connection needs no check before use, however slow the machine is."""
    monkeypatch.setattr(connection, "_VERIFY_AFTER", math.inf)
    await publish(broker)
    return broker


async def test_publish_is_written_at_once(redis, warm_broker):
    publishing = asyncio.create_task(warm_broker.publish(requests_for("b", [1])))
    await asyncio.sleep(0)
    deadline = time.monotonic() + 30
    while not redis.command("EXISTS", "tidegate:{0}:history:b"):  # The loop gets no turn.
        assert time.monotonic() < deadline
    assert_linked(stored(await publishing), prev="")


@pytest.mark.parametrize(("channels", "written"), [(1, 1), (40, 25)])
async def test_only_batches_of_different_channels_overlap(redis, warm_broker, channels, written):
    redis.freeze()
    publishing = asyncio.gather(
        *(warm_broker.publish(requests_for(f"c{n % channels}", [1])) for n in range(40))
    )
    await asyncio.sleep(0)
    redis.kill()
    certain = Counter(result.certain for (result,) in await publishing)
    assert certain == {False: written, True: 40 - written}


async def test_unencodable_channel_does_not_block_later_calls(warm_broker):
    (error,) = await warm_broker.publish(requests_for("\ud800", [1]))
    assert error.certain
    with pytest.raises(UnicodeEncodeError):
        await warm_broker.history("\ud800")
    last = await publish(warm_broker)
    assert (await warm_broker.history("a")).head.position == last.position


async def test_connection_error_omits_the_address(redis, broker):
    redis.kill()
    error = (await publish(broker)).error
    assert error.endswith("Connection refused")
    assert "127.0.0.1" not in error


async def test_queue_is_bounded_and_stop_fails_waiting_publishes(redis, broker):
    redis.freeze()
    waiting = asyncio.create_task(broker.publish(requests_for("a", ["x" * 2**20]) * 200))
    await asyncio.sleep(0)  # the task queues its events in its first step
    await broker.stop()
    results = await waiting
    assert {result.code for result in results} == {"broker_unavailable"}
    assert "too many events" in results[-1].error


@pytest.mark.backends
async def test_silent_pubsub_connection_is_replaced(redis):
    """A proxy discards replies on the first pub/sub connection once it carries a message."""
    silenced = []

    async def copy(reader, writer):
        with closing(writer), suppress(ConnectionError):
            while data := await reader.read(65536):
                if b"smessage" in data and not silenced:
                    silenced.append(writer)
                if writer not in silenced:
                    writer.write(data)

    async def forward(reader, writer):
        upstream_reader, upstream_writer = await asyncio.open_connection("127.0.0.1", redis.port)
        tasks.create_task(copy(reader, upstream_writer))
        tasks.create_task(copy(upstream_reader, writer))

    sink = RecordingSink()
    proxy = await asyncio.start_server(forward, "127.0.0.1", 0)
    url = f"redis://127.0.0.1:{proxy.sockets[0].getsockname()[1]}"
    async with proxy, asyncio.TaskGroup() as tasks, running(url, sink, timeout=2) as broker:
        await broker.subscribe(["a"])
        while not sink.of("a"):
            await publish(broker)
            await asyncio.sleep(0.1)
    assert silenced


@pytest.mark.slow
async def test_overlapping_batches_keep_each_channel_in_order(redis, broker):
    rng = random.Random(1)
    sent, calls = defaultdict(list), []
    for call in range(40):
        names = [f"c{rng.randrange(300 if call % 4 else 2)}" for _ in range(100)]
        batch = [requests_for(name, [f"{call} {n}"])[0] for n, name in enumerate(names)]
        for request in batch:
            sent[request.channel].append(request.payload)
        calls.append(asyncio.create_task(broker.publish(batch)))
        await asyncio.sleep(0)
        if call % 3 == 0:
            redis.command("SCRIPT", "FLUSH")  # The next batch has to be sent again.
    for results in await asyncio.gather(*calls):
        stored(results)
    for name, page in zip(sent, await asyncio.gather(*map(broker.history, sent)), strict=True):
        assert [event.payload for event in page.publications] == sent[name]


@pytest.mark.slow
async def test_history_reads_are_batched_and_fail_independently(redis, broker):
    names = [f"c{n}" for n in range(100)]
    for n, name in enumerate(names):
        stored(await broker.publish(requests_for(name, ["x" * (900_000 if n < 12 else 1)])))
    await broker.history("a")
    redis.command("SET", HISTORY, "not a stream")
    redis.command("CONFIG", "RESETSTAT")
    cancelled = asyncio.create_task(broker.history("c0"))
    reads = asyncio.gather(*map(broker.history, ["a", *names]), return_exceptions=True)
    await asyncio.sleep(0)
    cancelled.cancel()
    damaged, *pages = await reads
    assert isinstance(damaged, BrokerUnavailable)
    assert [(len(page.publications), page.complete) for page in pages] == [(1, True)] * 100
    calls = re.search(rb"cmdstat_evalsha:calls=(\d+)", redis.command("INFO", "commandstats"))
    assert 3 <= int(calls[1]) <= 6


async def test_read_changes_lists_changed_channels_and_falls_back_to_all(redis, broker):
    names = {"a", "b", "c", "d"}
    await broker.subscribe(names)
    assert set(await broker.read_changes()) == names
    await broker.publish([*requests_for("a", [1]), *requests_for("elsewhere", [1])])
    await broker.remove_history("b")
    assert set(await broker.read_changes()) == {"a", "b"}
    assert await broker.read_changes() == []
    for _ in range(10):  # more writes than subscribed channels
        await publish(broker)
    assert set(await broker.read_changes()) == names
    assert await broker.read_changes() == []
    redis.command("FLUSHALL")
    assert set(await broker.read_changes()) == names
    redis.drop_connections()
    assert set(await broker.read_changes()) == names


@pytest.mark.slow
async def test_change_log_detects_a_lost_last_notification(redis):
    polled = []

    class Counting(RedisBroker):
        async def heads(self, channels):
            polled.extend(channels)
            return await super().heads(channels)

    class Deaf(Node):
        def on_publication(self, channel, publication):
            pass

    broker, start = Counting(redis.url), math.inf
    node = Deaf(broker, Namespaces(), monotonic=lambda: max(0, time.monotonic() - start) * 10)
    await node.start()
    try:
        names = ["a", *(f"c{n}" for n in range(2999))]
        streams = [
            node.subscribe(StreamRequest(channels=tuple(names[at : at + 100])))
            for at in range(0, len(names), 100)
        ]
        await eventually(lambda: not any(stream.is_joining for stream in streams))
        start = time.monotonic()
        # The subscription reads each head, and so does the first check.
        await eventually(lambda: len(polled) >= 2 * len(names), 60)
        assert [event.type for event in streams[0].take()] == ["stream_open"]
        polled.clear()
        await publish(broker)
        await eventually(lambda: len(streams[0].backlog))
        assert [event.channel for event in streams[0].take()] == ["a"]
        assert len(polled) < len(names) / 2
    finally:
        await node.stop()
        await broker.stop()


@pytest.mark.slow
async def test_a_batch_over_several_channels_does_not_evict_an_in_process_reader(redis):
    names, received = [f"c{n}" for n in range(8)], []
    batch = [Publishable(channel=names[n % 8], type="m", data=n) for n in range(2000)]

    async def read(stream):
        async for event in stream:
            if event.type == "m":
                received.append(event.data)
            if len(received) == len(batch):
                return
            await asyncio.sleep(0)

    async with Gateway(redis.url) as gateway, gateway.subscribe(*names) as stream:
        await asyncio.gather(read(stream), gateway.publish_many(batch))
    assert sorted(received) == list(range(len(batch)))
