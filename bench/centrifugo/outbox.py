"""From a PostgreSQL transaction (fsync on) through Redis to SSE clients with a channel each.

Both servers use history and an idempotency key per event. The application has a plain psycopg
connection, and sends a NOTIFY either to both servers or to neither. Centrifugo's is part of the
INSERT, as a trigger's would be. Tidegate's follows the commit, as its manual recommends.
"""

from __future__ import annotations

import asyncio
import json
import random
import statistics
import time
import tomllib
import uuid
from collections import Counter, defaultdict
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec
import psycopg

from bench.centrifugo.clients import Clients, Stream, build_data
from bench.centrifugo.servers import serve
from bench.harness import read_cpu_seconds
from tidegate import EventBus, event
from tidegate.events.sql import upgrade

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    from bench.harness import Figures, Options
    from tests.support.databases import DatabaseServer

_CONFIG = """
[events]
database.url = "{url}"
transports.outbox = {{ enabled = true{tuning} }}
transports.live.enabled = true
routing = [{{ pattern = "load.*", transports = ["outbox", "live"] }}]
"""
_TUNING = ', batch_size = 1000, completed_ttl = "0s"'  # Centrifugo keeps no sent rows either
_PARTITIONS = 16  # a partition of Centrifugo makes one Redis round trip per event
_TABLE = """
CREATE TABLE outbox (id bigserial PRIMARY KEY, partition int, method text, payload json);
CREATE INDEX ON outbox (partition, id)
"""
_SESSIONS = "SELECT pid FROM pg_stat_activity WHERE pid <> pg_backend_pid()"
_INSERT = "INSERT INTO outbox (partition, method, payload) VALUES (%s, 'publish', %s)"
_INSERT_AND_NOTIFY = f"{_INSERT} RETURNING pg_notify('outbox', partition::text)"
_CENTRIFUGO_POLL = 0.3  # its default
_SILENCE = 11  # Tidegate polls quickly for 10 s after a row, and then once a second


@event("load.tick", key="channel", channel="load:{channel}")
class Tick(msgspec.Struct):
    channel: int
    text: str


class Timing(NamedTuple):
    """The milliseconds that one write takes."""

    transaction: float  # until the COMMIT has returned
    notify: float  # Tidegate's later NOTIFY, which holds none of the transaction's locks
    delivery: float  # from the start of the COMMIT until the client has the event


class Application:
    """Writes to the outbox of Tidegate, or of Centrifugo if there is no `bus`."""

    def __init__(
        self,
        tx: psycopg.Connection[Any],
        bus: EventBus | None,
        clients: Clients,
        channels: int,
        *,
        notify: bool,
    ) -> None:
        self.tx, self.bus, self.clients = tx, bus, clients
        self.notify = notify
        self.streams = [Stream(f"load:{n}") for n in range(channels)]
        self.pids: dict[int, str] = {}  # the names of the processes to measure
        self.cpu: dict[str, float] = {}  # each program's seconds in the last drain
        self.sent: Counter[str] = Counter()
        clients.connect(self.streams, lambda stream: stream.opening)

    def has_all(self, stream: Stream) -> bool:
        return stream.expected == self.sent[stream.channel]

    def publish(self, number: int) -> None:
        channel = f"load:{number}"
        text = build_data(channel, self.sent[channel])
        self.sent[channel] += 1
        if self.bus:
            self.bus.publish_sync(Tick(number, text), tx=self.tx)
        else:
            data = {"channel": number, "text": text}
            payload = {"channel": channel, "data": data, "idempotency_key": uuid.uuid4().hex}
            insert = _INSERT_AND_NOTIFY if self.notify else _INSERT
            self.tx.execute(insert, (number % _PARTITIONS, json.dumps(payload)))

    def commit_events(self) -> None:
        self.tx.commit()
        self._wake_relay()

    def _wake_relay(self) -> None:
        if self.bus and self.notify:
            self.tx.autocommit = True
            self.tx.execute("NOTIFY tidegate_outbox")
            self.tx.autocommit = False

    def transact(self, number: int | None) -> Timing:
        """Insert a row, and publish to a channel unless `number` is ``None``."""
        time.sleep(random.uniform(0.005, 0.015))
        started = time.monotonic()
        self.tx.execute("INSERT INTO orders (item) VALUES ('rope')")
        if number is not None:
            self.publish(number)
        committing = time.monotonic()
        self.tx.commit()
        committed = notified = time.monotonic()
        if number is not None:
            self._wake_relay()
            notified = time.monotonic()
            self.clients.wait([self.streams[number]], self.has_all)
        return Timing(
            transaction=1e3 * (committed - started),
            notify=1e3 * (notified - committed),
            delivery=1e3 * (time.monotonic() - committing),
        )

    def write_backlog(self, numbers: Sequence[int]) -> None:
        for number in numbers:
            self.publish(number)
        self.tx.execute(f"ANALYZE {'tidegate_outbox' if self.bus else 'outbox'}")

    def drain(self, numbers: Sequence[int], behind: int = 0) -> float:
        """Return the events/s of a backlog that follows `behind` events of channel 0."""
        self.write_backlog([*[0] * behind, *numbers])
        pids = self.pids | {pid: "PostgreSQL" for (pid,) in self.tx.execute(_SESSIONS)}
        before = _read_cpu(pids)
        self.commit_events()
        released, own = time.monotonic(), time.process_time()
        self.clients.wait(self.streams, self.has_all)
        self.cpu = defaultdict(float, clients=time.process_time() - own)
        for pid, seconds in _read_cpu(before).items():
            self.cpu[pids[pid]] += seconds - before[pid]
        return len(numbers) / (max(self.streams[n].received_at for n in numbers) - released)


def _read_cpu(pids: Iterable[int]) -> dict[int, float]:
    seconds = {}
    for pid in pids:
        with suppress(OSError):  # a database session has ended
            seconds[pid] = read_cpu_seconds(pid)
    return seconds


@contextmanager
def _start(
    postgres: DatabaseServer, setup: str, channels: int, *, notify: bool
) -> Iterator[Application]:
    url, name, bus = postgres.create_database(), setup.split(maxsplit=1)[0], None
    settings: Any
    with psycopg.connect(url, options="-c statement_timeout=60s") as tx:
        tx.execute(f"CREATE TABLE orders (id bigserial PRIMARY KEY, item text); {_TABLE}")
        tx.execute("CHECKPOINT")
        tx.commit()
        if name == "tidegate":
            asyncio.run(upgrade(url))
            settings = _CONFIG.format(url=url, tuning="" if "defaults" in setup else _TUNING)
            bus = EventBus.from_config(tomllib.loads(settings))
        else:
            consumer = {
                "dsn": f"{url}?pool_max_conns={_PARTITIONS + 2}",
                "outbox_table_name": "outbox",
                "num_partitions": _PARTITIONS,
                "partition_select_limit": 1000,
                "partition_notification_channel": "outbox" if notify else "",
            }
            kind = {"name": "outbox", "enabled": True, "type": "postgresql"}
            settings = {"consumers": [kind | {"postgresql": consumer}]}
        with serve(name, "redis", settings, history=20_000) as server, Clients(server) as clients:
            application = Application(tx, bus, clients, channels, notify=notify)
            application.pids = {server.pid: "server", server.redis_pid: "Redis"}
            application.drain(range(channels))  # warms up every channel
            yield application
            clients.settle(0.6)


def measure_outbox(postgres: DatabaseServer, options: Options, setup: str) -> Figures:
    """Measure ``tidegate``, ``tidegate with defaults`` or ``centrifugo``."""
    channels, backlog = options.size(1000, 20), options.size(6000, 100)
    with _start(postgres, setup, channels, notify=True) as app:
        pairs = [(app.transact(None), app.transact(n)) for n in range(options.size(200, 10))]
        bare = statistics.median(timing.transaction for timing, _ in pairs)
        loaded = statistics.median(timing.transaction for _, timing in pairs)
        notify = statistics.median(timing.notify for _, timing in pairs)
        rate = app.drain([n % channels for n in range(backlog)])
        busy = {name: 100 * seconds * rate / backlog for name, seconds in app.cpu.items()}
        return {
            "1,000 channels, events/s": rate,
            **{f"1,000 channels, {name}, % of a core": share for name, share in busy.items()},
            "one channel, events/s": app.drain([0] * backlog),
            "ms added to the transaction": loaded - bare,
            "ms for a NOTIFY after the commit": notify if app.bus else 0,
        }


def _time_events(
    postgres: DatabaseServer, setup: str, pauses: Sequence[float], *, notify: bool
) -> list[float]:
    """Publish an event after each pause. Return the ms from each COMMIT to its client."""
    delays = []
    with _start(postgres, setup, len(pauses), notify=notify) as app:
        for number, pause in enumerate(pauses):
            app.clients.settle(pause)
            delays.append(app.transact(number).delivery)
    return delays


def _spread_pauses(count: int, poll_interval: float) -> list[float]:
    """A pause starts just after a poll, so equal pauses would all end at one point of its cycle."""
    return [poll_interval * (number + 0.5) / count for number in range(count)]


def measure_notified(postgres: DatabaseServer, options: Options, setup: str) -> Figures:
    delays = _time_events(postgres, setup, [0.01] * options.size(200, 10), notify=True)
    cuts = statistics.quantiles(delays, n=100, method="inclusive")
    return {"NOTIFY each, p50 ms": cuts[49], "NOTIFY each, p99 ms": cuts[98]}


def measure_polled(postgres: DatabaseServer, options: Options, setup: str) -> Figures:
    pauses = _spread_pauses(options.size(30, 5), _CENTRIFUGO_POLL)
    delays = _time_events(postgres, setup, pauses, notify=False)
    return {"no NOTIFY, p50 ms": statistics.median(delays)}


def measure_after_silence(postgres: DatabaseServer, options: Options, setup: str) -> Figures:
    pauses = [_SILENCE + pause for pause in _spread_pauses(options.size(6, 1), 1)]
    delays = _time_events(postgres, setup, pauses, notify=False)
    return {"no NOTIFY, after a silence, p50 ms": statistics.median(delays)}


def measure_other_keys(postgres: DatabaseServer, options: Options, setup: str, hot: int) -> Figures:
    """Measure the other channels while channel 0 has a backlog of `hot` events."""
    channels = options.size(1000, 20)
    with _start(postgres, setup, channels, notify=False) as app:
        rate = app.drain([*range(1, channels)] * 2, behind=hot)
        app.write_backlog([0] * hot)
        app.commit_events()
        delays: list[float] = []
        for number in range(1, channels // 10):
            delays.append(app.transact(number).delivery)
            if hot and app.has_all(app.streams[0]):
                break
        app.clients.wait(app.streams, app.has_all)
    return {
        f"{setup}: other channels, events/s": rate,
        f"{setup}: other channels, commit to client, p50 ms": statistics.median(delays),
    }
