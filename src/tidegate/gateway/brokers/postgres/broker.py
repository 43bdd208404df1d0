"""`PostgresBroker`: the `Broker` protocol on PostgreSQL."""

from __future__ import annotations

import asyncio
import logging
import math
import secrets
from contextlib import contextmanager, nullcontext
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final, NamedTuple

import sqlalchemy as sa

from tidegate._internal.activity import Sleeper
from tidegate._internal.tasks import TaskOwner
from tidegate.backends.postgres.listen_url import read_listen_url
from tidegate.backends.postgres.schema import BROKER_VERSION, quote_name
from tidegate.backends.postgres.shared import SharedPostgres
from tidegate.backends.postgres.staging import Stage, StagedCall, StagingStore
from tidegate.backends.sql.database import Database
from tidegate.backends.sql.missing_tables import BrokerTablesMissing
from tidegate.checkpoints import Append, ChannelNames, Checkpoint, CheckpointStore
from tidegate.errors import BrokerUnavailable, ConfigError, DatabaseUnavailable, SnapshotAhead
from tidegate.gateway.brokers.base import (
    HISTORY_LIMIT,
    BrokerCapabilities,
    Head,
    HistoryPage,
    HistoryPolicy,
    PublishError,
    PublishRequest,
    PublishResult,
    Snapshot,
    build_error,
    find_newest_number,
    lookup_policy,
)
from tidegate.gateway.brokers.postgres.notifier import NodeNotifier
from tidegate.gateway.brokers.postgres.pool import NOT_RUNNING, Pool
from tidegate.gateway.brokers.postgres.publisher import BatchPublisher
from tidegate.gateway.brokers.postgres.reader import BatchReader, PageRequest
from tidegate.gateway.brokers.postgres.rows import (
    Commit,
    Event,
    decode_commit,
    encode_batch,
    encode_policy,
    prepare_append,
)
from tidegate.gateway.brokers.postgres.summary import encode_summary
from tidegate.gateway.brokers.postgres.sweep import Sweeper
from tidegate.gateway.brokers.postgres.tail import Tail
from tidegate.gateway.cluster.base import ClusterStores
from tidegate.gateway.cluster.postgres import (
    PostgresController,
    PostgresPresence,
    PostgresRevocations,
)
from tidegate.gateway.wire.position import NONE, is_position, number_of, pack, unpack

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
    from contextlib import AbstractAsyncContextManager

    from sqlalchemy.ext.asyncio import AsyncConnection

    from tidegate.gateway.brokers.base import BrokerSink


_LOG: Final = logging.getLogger("tidegate.gateway")
_REFUSED_LOGIN: Final = ("28000", "28P01", "3D000")  # for its user, password or database
_MISSING_PRIVILEGE: Final = "42501"
_IDENTIFY_DATABASE: Final = "SELECT current_database(), pg_postmaster_start_time()"
_FIND_SCHEMA: Final = """
SELECT current_setting('server_version_num')::integer / 10000, (
    SELECT nspname FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace
    WHERE c.oid = to_regclass($1))"""
_CAN_CALL: Final = "SELECT has_function_privilege(to_regproc($1)::oid, 'EXECUTE')"
_SHARES_DATABASE: Final = """
SELECT CASE WHEN pg_try_advisory_xact_lock($1) THEN false
            ELSE pg_has_role($2::name, current_user, 'USAGE') END"""
# A channel whose history was removed has an empty head, and was used at that time.
_READ_CLOCKS: Final = """
SELECT extract(epoch FROM clock_timestamp())::float8, greatest(
    encode(value, 'escape')::float8, extract(epoch FROM pg_postmaster_start_time())::float8,
    (SELECT max(used) FROM @channel WHERE name = ANY ($1::text[]) AND head = '' AND total > 0))
FROM @state WHERE name = 'birth'"""
_RECORD_BIRTH: Final = """
INSERT INTO @state VALUES ('birth', extract(epoch FROM clock_timestamp())::text::bytea)
ON CONFLICT (name) DO NOTHING"""
_CURRENT_STAGE: Final[ContextVar[AppendStage | None]] = ContextVar("tidegate_stage", default=None)
_STAGED_NAMES: Final = [f"staged_{index}" for index in range(len(encode_batch((), ())))]


class _Running(NamedTuple):
    sink: BrokerSink
    shared: SharedPostgres
    pool: Pool
    tail_pool: Pool
    read_pool: Pool
    direct_pool: Pool
    reader: BatchReader
    tail: Tail
    publisher: BatchPublisher
    notifier: NodeNotifier
    sweeper: Sweeper
    tasks: TaskOwner

    def note_append(self, commit: Commit | None = None) -> None:
        self.tail.note_append(commit)
        if self.publisher.function == "store":  # the older function notifies by itself
            self.notifier.notify_soon(encode_summary(self.tail.server, commit) if commit else "")
        self.sweeper.note_append()


class PostgresBroker(
    CheckpointStore[PublishRequest, PublishResult | PublishError], StagingStore, Sleeper
):
    """A broker that nodes share through PostgreSQL 13 or later. Run ``tidegate db upgrade`` first.

    Args:
        url: a database URL. The option ``schema`` names the schema of the tables, and
            ``listen_url`` is a URL of the same database that passes notifications.
        timeout: seconds allowed for a statement, and for the wait for a connection.
        sweep_interval: seconds between deletions of events that have left the history. Every
            event is kept for at least three intervals, so that all nodes can deliver it. A process
            that stores no events deletes less often.

    Raises:
        ConfigError: an argument is invalid.
    """

    capabilities: Final = BrokerCapabilities(
        durable=True,
        shared=True,
        paced=True,
        subscribes_in_bulk=True,
        finds_channels=True,
        measures_quiet=True,
        has_cluster_stores=True,
        keeps_checkpoints=True,
    )
    """What this broker can do."""
    subscribes_in_bulk: Final = True
    """Repeats that capability for subclasses that replace `capabilities`."""

    def __init__(self, url: str, *, timeout: float = 10.0, sweep_interval: float = 5.0) -> None:
        for name, value in ("timeout", timeout), ("sweep_interval", sweep_interval):
            if not value > 0:
                raise ConfigError(f"{name} must be a positive number of seconds, not {value!r}")
        parsed = _create_database(url).url
        options = {name: values[-1] for name, values in parsed.normalized_query.items()}
        parsed = parsed.difference_update_query(["schema"])
        self._database = _create_database(parsed.render_as_string(hide_password=False))
        self._listen_url = read_listen_url(parsed)
        self._schema = options.get("schema", "")
        self._timeout = timeout
        self._sweep_interval = sweep_interval
        self._state: _Running | None = None

    @property
    def _running(self) -> _Running:
        if self._state is None:
            raise BrokerUnavailable(NOT_RUNNING)
        return self._state

    def limit_connections(self, limit: int) -> None:
        """Before `start`, set the most connections; at least 3.

        An outbox with the same URL and limit shares them.
        """
        self._database.max_connections = limit

    async def start(self, sink: BrokerSink) -> None:
        """Check the database and connect.

        Raises:
            BrokerUnavailable: PostgreSQL does not respond or is read-only.
            ConfigError: the credentials, privileges, server version or tables are unsuitable.
            RuntimeError: the broker is already running.
        """
        if self._state is not None:
            raise RuntimeError("the broker is already running")
        shared = SharedPostgres.acquire(self._database, self)
        pool = Pool(shared, 2, self._timeout)
        # Its own allowance, so that delivery never waits for history reads or blocked appends.
        tail_pool = Pool(shared, 1, self._timeout, prefers_listener=True)
        # Reads have theirs too, so that a publish never queues behind a wave of reconnects.
        read_pool = Pool(shared, 2, self._timeout, reads=True)
        direct_pool = Pool(shared, 1, self._timeout, reads=True)
        self._state = state = _Running(
            sink,
            shared,
            pool,
            tail_pool,
            read_pool,
            direct_pool,
            BatchReader(read_pool, direct_pool),
            Tail(tail_pool, shared.listener, sink),
            BatchPublisher(pool, lambda commit: state.note_append(commit)),  # noqa: PLW0108 - not defined yet
            NodeNotifier(tail_pool),
            Sweeper(pool, self._sweep_interval),
            TaskOwner("tidegate postgres broker"),
        )
        try:
            await self._check_database(pool)
            if self._listen_url is not None:
                await self._check_listen_url(pool, self._listen_url)
            tail_pool.schema = read_pool.schema = direct_pool.schema = pool.schema
            state.publisher.function = await self._choose_function(pool)
            await state.tail.start()
        except BaseException as error:
            await self.stop()
            cause = getattr(error.__cause__, "orig", error.__cause__)
            if isinstance(cause, ConfigError):  # the connector has refused the engine
                raise cause from None
            if _is_row_security_error(cause):
                raise ConfigError(
                    f"{error}. Row-level security keeps the broker's user from Tidegate's own "
                    "tables. Add a policy with USING (true) for that user to each tidegate_* "
                    "table, or run ALTER TABLE ... DISABLE ROW LEVEL SECURITY on them."
                ) from None
            sqlstate = getattr(cause, "sqlstate", None)
            if sqlstate in _REFUSED_LOGIN:
                raise ConfigError(f"{error}. Check the user, password and database.") from None
            if sqlstate == _MISSING_PRIVILEGE:
                raise ConfigError(
                    f"{error}. Check the broker URL. Its user needs SELECT, INSERT, UPDATE and "
                    "DELETE on the tidegate_broker_* tables, and EXECUTE on the functions of the "
                    "same prefix."
                ) from None
            raise
        state.tasks.spawn(state.publisher.run())
        state.tasks.spawn(state.notifier.run())
        for queue in state.reader.queues:
            state.tasks.spawn(queue.run())
        state.sweeper.start()
        state.shared.on_outage.add(state.tail.note_disconnect)

    async def _choose_function(self, pool: Pool) -> str:
        ((can_store,),) = await pool.fetch(_CAN_CALL, f"{pool.schema}.tidegate_broker_store")
        if can_store:
            return "store"
        _LOG.info(
            "The function tidegate_broker_store is missing or forbidden in %s, so writes can wait "
            "for the broker's commits. Run `tidegate db upgrade --url URL`, and restart.",
            self._database,
        )
        return "append"

    async def _check_database(self, pool: Pool) -> None:
        prefix = self._schema and f"{quote_name(self._schema)}."
        ((server, schema),) = await pool.fetch(_FIND_SCHEMA, f"{prefix}tidegate_broker_schema")
        if server < 13:
            raise ConfigError(f"{self._database} runs PostgreSQL {server}. Upgrade to 13 or later.")
        if schema is None:
            raise BrokerTablesMissing(
                f"The broker's tables are missing in {self._database}.",
                "Create them with `tidegate db upgrade --url URL`, or add ?schema=NAME if they "
                "are elsewhere.",
            )
        self._schema = schema
        pool.schema = quote_name(schema)
        ((version,),) = await pool.fetch("SELECT coalesce(max(version), 1) FROM @schema")
        if version > BROKER_VERSION:
            raise ConfigError(
                f"The broker's tables in {self._database} have schema version {version}, but this "
                f"release supports version {BROKER_VERSION}. Upgrade Tidegate."
            )
        # This also creates the store id, without which a backup would look like an empty broker.
        await pool.call("checkpoint", "")

    async def _check_listen_url(self, pool: Pool, url: str) -> None:
        """Refuse a wrong setting. During an outage of that URL, nodes poll."""
        other = Database(url)
        try:
            async with asyncio.timeout(self._timeout), other.connect() as connection:
                found = (await connection.exec_driver_sql(_IDENTIFY_DATABASE)).one()
        except (DatabaseUnavailable, TimeoutError) as error:
            cause = getattr(error.__cause__, "orig", error.__cause__)
            if getattr(cause, "sqlstate", None) in _REFUSED_LOGIN:
                raise ConfigError(f"{error}. Check listen_url.") from None
            return  # the listener reports it, and tries again
        finally:
            await other.close()
        (expected,) = await pool.fetch(_IDENTIFY_DATABASE)
        if tuple(found) != tuple(expected):
            raise ConfigError(f"listen_url must lead to the same database as {self._database}.")

    async def stop(self) -> None:
        """Close all connections and fail pending calls. Idempotent."""
        state = self._state
        self._state = None
        if state is None:
            return
        try:
            await state.notifier.flush()
        finally:
            await self._close(state)

    async def _close(self, state: _Running) -> None:
        state.shared.on_outage.discard(state.tail.note_disconnect)
        state.tasks.cancel()
        state.publisher.close()
        for queue in state.reader.queues:
            queue.close()
        try:
            await state.tail.stop()
            await state.sweeper.jobs.cancel_tasks()
            for pool in state.pool, state.tail_pool, state.read_pool, state.direct_pool:
                await pool.aclose()
            await state.tasks.cancel_tasks()
        finally:
            await state.shared.release(self)

    async def sweep(self) -> None:
        """Delete old events now, for a process that stops before its first ``sweep_interval``."""
        await self._running.sweeper.sweep()

    async def plan_sleep(self) -> float:
        """See `Sleeper.plan_sleep`."""
        return 0.0 if self._running.sweeper.jobs.busy else math.inf

    async def sleep(self) -> None:
        """Stop reading and deleting events. Calls still work, and open a connection."""
        state = self._running
        await state.tail.sleep()
        await state.sweeper.jobs.pause()
        state.shared.set_awake(self, awake=False)

    async def wake(self) -> None:
        """See `Sleeper.wake`."""
        state = self._running
        state.shared.set_awake(self, awake=True)
        await state.tail.wake()
        state.sweeper.jobs.resume()

    def open_cluster_stores(self) -> AbstractAsyncContextManager[ClusterStores]:
        """Open the node registry, presence and revocations on the broker's connections."""
        state = self._running
        controller = PostgresController(state.pool, state.publisher, state.tail)
        presence = PostgresPresence(state.pool, state.read_pool)
        return nullcontext(ClusterStores(controller, presence, PostgresRevocations(state.pool)))

    async def open_stage(self, connection: AsyncConnection) -> Stage | None:
        """See `StagingStore.open_stage`. URLs prove nothing, but a lock is seen only there."""
        if connection.dialect.name != "postgresql":
            return None
        state = self._running
        key = secrets.randbits(63)
        stage = AppendStage(self, self._schema, state.publisher.function, state.note_append)
        if state.pool.owns(connection):
            return stage  # the limit may leave no second connection for the test below
        lock = sa.func.pg_advisory_xact_lock(sa.literal(key, sa.BigInteger))
        user = await connection.scalar(sa.select(sa.func.current_user(), lock))
        ((shared,),) = await state.pool.fetch(_SHARES_DATABASE, key, user)
        return stage if shared else None

    async def publish(self, batch: Sequence[PublishRequest]) -> list[PublishResult | PublishError]:
        """Append and deliver events; see `Broker.publish`."""
        if self._state is None:
            return [build_error(request, NOT_RUNNING) for request in batch]
        return await self._state.publisher.publish(batch)

    async def read_checkpoints(self, source: str) -> list[Checkpoint | None]:
        """Read the only partition's checkpoint; see `CheckpointStore.read_checkpoints`."""
        ((store, value),) = await self._running.pool.call("checkpoint", source, check=True)
        return [Checkpoint(store.decode(), value.decode())]

    async def append(
        self, source: str, appends: Sequence[Append[PublishRequest]]
    ) -> list[list[PublishResult | PublishError]]:
        """Store events together with their checkpoint; see `CheckpointStore.append`."""
        return [await self._append(source, append) for append in appends]

    async def _append(
        self, source: str, append: Append[PublishRequest]
    ) -> list[PublishResult | PublishError]:
        if self._state is None:
            return [build_error(request, NOT_RUNNING) for request in append.items]
        items, fence = prepare_append(source, append)
        events = [item for item in items if isinstance(item, Event)]
        stage = AppendStage.find(self)
        store = self._state.publisher.store
        results = iter(stage.add(events, fence) if stage and fence else await store(events, fence))
        return [next(results) if isinstance(item, Event) else item for item in items]

    async def subscribe(self, channels: Iterable[str]) -> dict[str, Head]:
        """Subscribe first and read the heads second, so that no event falls in between."""
        names = list(channels)
        self._running.tail.subscribe(names)
        return await self.heads(names)

    async def unsubscribe(self, channels: Iterable[str]) -> None:
        """Stop delivery. Also succeeds while PostgreSQL is unavailable."""
        self._running.tail.unsubscribe(channels)

    async def heads(self, channels: Iterable[str]) -> dict[str, Head]:
        """Return the channels' heads. Without channels, check that a primary responds."""
        return await self._running.reader.read_heads(list(channels))

    async def history(
        self,
        channel: str,
        *,
        after: str | None = None,
        limit: int = HISTORY_LIMIT,
        newest_first: bool = False,
    ) -> HistoryPage:
        """Read a page and the head atomically; see `Broker.history`."""
        bound = None if after is None else unpack(after)
        number = 0 if after is None else number_of(after) % 2**63
        request = PageRequest(channel, bound, number, newest_first, max(0, min(limit, 2**30)))
        return await self._running.reader.read_page(request)

    async def measure_quiet(self, heads: Mapping[str, Head]) -> float:
        """Return the seconds since the tables' birth and the newest of the heads; see `Broker`."""
        pool = self._running.read_pool
        for now, birth in await pool.fetch(_READ_CLOCKS, list(heads)):
            return float(now - max(birth, find_newest_number(heads) / 1e6))
        await pool.fetch(_RECORD_BIRTH)
        return 0.0

    async def has_channel(self, channel: str) -> bool:
        """Return whether a channel exists, without creating it."""
        return await self._running.reader.has_channel(channel)

    async def list_channels(self, cursor: str) -> ChannelNames:
        """List the channels after a name; see `CheckpointStore.list_channels`."""
        statement = "SELECT name FROM @channel WHERE name > $1 ORDER BY name LIMIT 1000"
        rows = await self._running.pool.fetch(statement, cursor)
        return ChannelNames.from_sorted([name for (name,) in rows])

    async def remove_history(self, channel: str) -> Head:
        """Start a new epoch and notify all nodes; see `Broker.remove_history`."""
        state = self._running
        ((epoch,),) = await state.pool.call("reset", channel)
        state.notifier.notify_soon()
        state.note_append()
        return Head(epoch, NONE)

    async def put_snapshot(self, channel: str, state: bytes, position: str) -> Snapshot:
        """Store the state at ``position``; see `Broker.put_snapshot`."""
        if not is_position(position):
            raise SnapshotAhead(position, (await self.heads([channel]))[channel].position)
        *_, keep = encode_policy(lookup_policy(self._running.sink, channel) or HistoryPolicy())
        ((epoch, head),) = await self._running.pool.call(
            "put_snapshot", channel, unpack(position), state, keep
        )
        if epoch is None:
            raise SnapshotAhead(position, pack(head))
        return Snapshot(state=state, position=position, epoch=epoch)

    async def get_snapshot(self, channel: str) -> Snapshot | None:
        """Return the stored state, if there is one."""
        query = "SELECT state, pos, epoch FROM @snapshot WHERE channel = $1"
        for state, position, epoch in await self._running.read_pool.fetch(query, channel):
            return Snapshot(state=state, position=pack(position), epoch=epoch)
        return None


def _create_database(url: str) -> Database:
    database = Database(url)
    if database.dialect != "postgresql":
        raise ConfigError("a PostgreSQL broker URL must be postgresql://USER:PASSWORD@HOST/NAME")
    return database


class AppendStage(Stage):
    """Hands appends to the outbox relay, which commits them together with its rows.

    Consecutive appends are merged into one, from the first checkpoint to the last.
    """

    def __init__(
        self, broker: object, schema: str, function: str, on_stored: Callable[[Commit | None], None]
    ) -> None:
        self._broker = broker
        self._on_stored = on_stored
        # As text, because sa.Function does not quote a mixed-case schema.
        prefix = quote_name(schema).replace(":", r"\:")
        call = sa.text(f"{prefix}.tidegate_broker_{function}(:{', :'.join(_STAGED_NAMES)})")
        self._function = sa.type_coerce(call, sa.ARRAY(sa.LargeBinary))
        self._events: list[Event] = []
        self._fence: list[str] = []
        self._collecting = False
        self._commit: Commit | None = None  # from the result of the call until `committed`

    @staticmethod
    def find(broker: object) -> AppendStage | None:
        """Return the stage that collects the current task's appends to ``broker``."""
        self = _CURRENT_STAGE.get()
        return self if self and self._collecting and self._broker is broker else None

    @contextmanager
    def collect(self) -> Iterator[None]:
        """See `Stage.collect`."""
        self._events = []
        self._fence = []
        self._collecting = True
        token = _CURRENT_STAGE.set(self)
        try:
            yield
        finally:
            self._collecting = False
            _CURRENT_STAGE.reset(token)

    def add(self, events: Sequence[Event], fence: list[str]) -> list[PublishResult]:
        """Keep events, and return results without positions."""
        self._events += events
        # A fence ends with the new value. Keep what the first append expects, and take that value.
        self._fence = [*(self._fence or fence)[:-1], fence[-1]]
        return [
            PublishResult(channel=event.request.channel, position="", epoch="", prev="")
            for event in events
        ]

    def take(self) -> StagedCall | None:
        """See `Stage.take`."""
        self._commit = None
        if not self._fence:
            return None
        events = self._events
        values = encode_batch(self._events, self._fence)
        self._events = []
        self._fence = []

        def keep_result(replies: Sequence[bytes]) -> None:
            self._commit = decode_commit(events, replies)

        named = dict(zip(_STAGED_NAMES, values, strict=True))
        return StagedCall(self._function, named, keep_result)

    def committed(self) -> None:
        """See `Stage.committed`."""
        commit = self._commit
        self._commit = None
        self._on_stored(commit)


def _is_row_security_error(error: object) -> bool:
    """Tell a policy's refusal from a missing privilege, which has the same SQLSTATE."""
    # The name of the server's function is the same in every language of its messages.
    function = getattr(error, "server_source_function", None)  # asyncpg
    function = function or getattr(getattr(error, "diag", None), "source_function", None)
    is_denial = getattr(error, "sqlstate", None) == _MISSING_PRIVILEGE
    return is_denial and function in {"ExecWithCheckOptions", "check_enable_rls"}
