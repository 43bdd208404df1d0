"""Live queries in one process."""

import asyncio
import datetime as dt
import threading
from contextlib import ExitStack
from decimal import Decimal

import flask
import httpx
import pytest
import sqlalchemy as sa
from fastapi import FastAPI
from sqlalchemy.orm import scoped_session, sessionmaker

from tests.live.helpers import on_postgres, on_sqlite, read_stream
from tests.queries.query_clients import TIMEOUT, caller, on_each_writer, poll, receive, serve
from tests.support.servers import open_stream, read_until, serve_app, wait_until
from tidegate import Live, Namespace, bind
from tidegate.errors import ConfigError
from tidegate.live.streams.grants import select_channels, to_grant
from tidegate.stream import DetachProtocol


@on_sqlite
@on_each_writer
def test_viewers_share_each_evaluation(engine, http):
    with serve(engine, http=http) as site:
        with ExitStack() as stack:
            viewers = [stack.enter_context(read_stream(f"{site.url}/1")) for _ in range(4)]
            assert [*map(receive, viewers)] == [0] * 4
            site.change(0)
            wait_until(lambda: len(site.calls) == 2, TIMEOUT)
            site.change(1)
            assert [*map(receive, viewers)] == [1] * 4
            site.sync.publish("user:ada", "said")
            assert [*map(receive, viewers)] == ["said"] * 4
        wait_until(lambda: not site.gateway.node.statistics().streams, TIMEOUT)
        site.change(2)
        site.value = 3
        with read_stream(f"{site.url}/1") as frames:
            assert (receive(frames), len(site.calls)) == (3, 4)


@on_sqlite
@pytest.mark.parametrize("query", ["?tidegate_poll=1", ""], ids=["poll", "stream"])
def test_the_cursor_header_repeats_a_polls_last_id(engine, query):
    with serve(engine) as site:
        _, cursor = poll(f"{site.url}/1")
        headers = {"last-event-id": cursor}
        with httpx.stream("GET", f"{site.url}/1{query}", headers=headers, timeout=60) as response:
            assert response.headers["last-event-id"] == cursor


@on_sqlite
def test_a_change_during_an_evaluation_causes_another(engine):
    release = threading.Event()
    with serve(engine) as site:
        site.value = lambda: release.wait(TIMEOUT) and "old"
        with read_stream(f"{site.url}/1") as early:
            wait_until(lambda: site.calls, TIMEOUT)
            site.change("skipped")
            site.change("new")
            with read_stream(f"{site.url}/1") as late:
                release.set()
                assert [receive(early), receive(early), receive(late)] == ["old", "new", "new"]
        assert len(site.calls) == 2


@on_sqlite
@on_each_writer
def test_a_slow_client_skips_to_the_newest(engine, http):
    with (
        serve(engine, http=http) as site,
        read_stream(f"{site.url}/1") as fast,
        open_stream(site.url.address, "/1") as slow,
    ):
        read_until(slow, b'"result":0')
        assert receive(fast) == 0
        for value in [*(letter * 900_000 for letter in "abcdefghij"), "newest"]:
            site.change(value)
            assert receive(fast) == value
        assert read_until(slow, b"newest").count(b"event: query_result") < 11


@on_sqlite
def test_a_result_that_finds_a_viewer_busy_reaches_it_later(live):
    app = FastAPI()
    values = ["first"]
    is_busy = threading.Event()
    may_send = asyncio.Event()
    query = live.query("list")(lambda: values[-1])
    live.channels(app)(lambda: [bind(query)])

    async def delay_second_result(scope, receive, send):
        async def send_slowly(message):
            if scope["query_string"] == b"slow" and b'"second"' in message.get("body", b""):
                is_busy.set()
                await may_send.wait()
            await send(message)

        await app(scope, receive, send_slowly if scope["type"] == "http" else send)

    with (
        serve_app(delay_second_result, http="h11") as url,
        read_stream(f"{url}/live") as fast,
        read_stream(f"{url}/live?slow") as slow,
    ):

        def change(value):
            values.append(value)
            live.gateway.sync.publish("list", "changed")
            assert receive(fast) == value

        assert receive(fast) == receive(slow) == "first"
        change("second")
        assert is_busy.wait(TIMEOUT)
        change("third")
        url.call(may_send.set)
        assert [receive(slow), receive(slow)] == ["second", "third"]


@on_sqlite
def test_a_result_behind_a_partly_written_event_reaches_a_slow_client(engine):
    with (
        serve(engine, http=DetachProtocol) as site,
        read_stream(f"{site.url}/1") as fast,
        open_stream(site.url.address, "/1", receive_buffer=16384) as slow,
    ):
        read_until(slow, b'"result":0', TIMEOUT)
        assert receive(fast) == 0
        # The first event fills the socket. The second fills it again, in a batch with the result.
        for _ in range(2):
            site.sync.publish("user:ada", "said", "x" * 500_000)
            assert receive(fast) == "said"
        site.change("newest")
        assert receive(fast) == "newest"
        assert read_until(slow, b'"result":"newest"', TIMEOUT).count(b"event: said") == 2


@on_sqlite
def test_viewers_receive_only_their_own_results_and_events(live):
    """Streams share frames if their query and channels are the same. Here only one of them is."""
    app = FastAPI()
    values = {"red": "none", "blue": "none"}
    query = live.query("team:{team}")(lambda team: values[team])
    live.channels(app, "/{user}/{team}")(lambda user, team: [f"user:{user}", bind(query, team)])
    publish = live.gateway.sync.publish
    with (
        serve_app(app) as url,
        read_stream(f"{url}/ada/red") as ada_red,
        read_stream(f"{url}/ada/blue") as ada_blue,
        read_stream(f"{url}/bob/red") as bob_red,
    ):
        assert [*map(receive, [ada_red, ada_blue, bob_red])] == ["none"] * 3
        for team in "red", "blue":
            values[team] = team
            publish(f"team:{team}", "changed")
        assert [*map(receive, [ada_red, ada_blue, bob_red])] == ["red", "blue", "red"]
        for user in "ada", "bob":
            publish(f"user:{user}", user)
        assert [*map(receive, [ada_red, ada_blue, bob_red])] == ["ada", "ada", "bob"]


@on_postgres
def test_no_caller_state_is_retained(engine):
    session, local = scoped_session(sessionmaker(engine)), threading.local()

    def read(key):
        seen = [caller.get(), vars(local).get("tenant")]
        caller.set(key)
        local.tenant = key
        return [*seen, switch_tenant(session)]

    def switch_tenant(connection):
        path = connection.scalar(sa.text("SHOW search_path"))
        connection.execute(sa.text("SET search_path = tenant"))
        connection.commit()
        connection.execute(sa.text("SELECT 1"))
        return path

    default = '"$user", public'
    with serve(engine, read) as site:
        for key in 1, 2:
            with engine.connect() as connection:
                assert switch_tenant(connection) == default
            with read_stream(f"{site.url}/{key}") as frames:
                assert receive(frames) == [None, None, default]
                assert engine.pool.checkedout() == 0


@on_postgres
@pytest.mark.parametrize(
    ("statement", "is_replaced"),
    [
        ("-- the tenant\nSET search_path = north", True),
        ("/* one */ /* two; three */ SET search_path = north", True),
        ("SET LOCAL work_mem = '8MB'; SET search_path = north", True),
        ("SET localization.tenant = north", True),
        (t"SET search_path = {'north':i}", True),
        (t"SET LOCAL search_path = {'north':i}", False),
        ("SELECT 1, set_config('search_path', 'north', false)", True),
        ("SELECT * FROM set_config('search_path', 'north', false)", True),
        ("SELECT set_config('search_path', 'north', false), set_config('a.b', 'c', true)", True),
        ("SELECT set_config('search_path', current_setting('role', true), false)", True),
        ("SELECT set_config('a.b', CAST((1) AS text), true), set_config('a.c', 'd', TRUE)", False),
        ("SET LOCAL search_path = north; SET TRANSACTION READ ONLY", False),
    ],
)
def test_a_connection_with_a_requests_settings_is_replaced(engine, statement, is_replaced):
    def read(key):
        with engine.connect() as connection:
            return connection.scalar(sa.func.pg_backend_pid().select())

    with serve(engine, read) as site:
        with engine.begin() as connection:
            connection.exec_driver_sql(statement, execution_options={"no_parameters": True})
        used = read(1)
        with read_stream(f"{site.url}/1") as frames:
            assert (receive(frames) != used) == is_replaced


@on_sqlite
@pytest.mark.parametrize("is_decorated", [False, True])
def test_an_async_function_runs_in_the_servers_loop_and_spares_its_session(engine, is_decorated):
    session = scoped_session(sessionmaker(engine))

    async def read(key):
        return caller.get(), id(asyncio.get_running_loop()), session.execute(sa.select(1)).all()

    def decorated(key):
        return read(key)

    with (
        serve(engine, decorated if is_decorated else read) as site,
        read_stream(f"{site.url}/1") as frames,
    ):
        assert receive(frames) == [None, id(site.url.call(asyncio.get_running_loop)), [[1]]]
        assert site.url.call(lambda: session().in_transaction())
        site.url.call(session.remove)


@on_sqlite
def test_flask_applications_share_no_result(live):
    query = live.query("news")(lambda: flask.current_app.name)
    for name in "first", "second":
        live.channels(app := flask.Flask(name))(lambda: bind(query))
        get = app.test_client().get
        wait_until(lambda get=get: "query_result" in get("/live").text, TIMEOUT)
        assert f'"result":"{name}"' in get("/live").text
    live.close()


@on_sqlite
@pytest.mark.parametrize(
    ("value", "logged"),
    [
        (lambda: {}["secret"], "secret"),
        (lambda: next(iter([])), "StopIteration"),
        (object(), "cannot contain"),
        ("x" * 2000, "raise max_bytes"),
        ("x" * 900, "raise max_total_bytes"),
    ],
    ids=["raises", "stops", "not_json", "large", "full"],
)
def test_a_failure_is_logged_and_retried(engine, caplog, value, logged):
    limits = {"max_bytes": 1000, "max_total_bytes": 800}
    with serve(engine, queries=limits) as site, read_stream(f"{site.url}/1") as frames:
        assert receive(frames) == 0
        site.change(value)
        failure = next(frames)
        assert (failure["data"]["code"], logged in str(failure)) == ("load_failed", False)
        site.value = 0
        assert (receive(frames), logged in caplog.text) == (0, True)


@on_sqlite
def test_the_logs_headline_has_the_functions_exception(engine, caplog):
    with serve(engine, lambda key: {}["title"]) as site, read_stream(f"{site.url}/1") as frames:
        assert receive(frames) == "query_failed"
    assert any(message.endswith("is retried: KeyError('title')") for message in caplog.messages)


@on_sqlite
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.parametrize("ending", ["raises", "not_json", "succeeds"])
def test_unread_rows_leave_no_lock(engine, ending, is_async):
    results = []  # keeps them from the garbage collector, as a traceback does

    def read(key):
        with engine.connect() as connection:
            results.append(rows := connection.exec_driver_sql("SELECT id FROM notes"))
        if ending == "raises":
            raise ValueError("before reading")
        return rows if ending == "not_json" else next(rows).id

    async def read_async(key):
        return read(key)

    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE TABLE notes (id integer)")
        connection.exec_driver_sql("INSERT INTO notes VALUES (1), (2), (3)")
    with serve(engine, read_async if is_async else read) as site:
        with read_stream(f"{site.url}/1") as frames:
            assert receive(frames) == (1 if ending == "succeeds" else "query_failed")
        # Without WAL, a leftover read lock blocks the first write. With it, the second fails.
        with engine.connect() as first, engine.connect() as second:
            for connection in first, second, first:
                connection.exec_driver_sql("INSERT INTO notes VALUES (4)")
                connection.commit()


@on_sqlite
def test_a_thread_that_timed_out_keeps_its_slot(engine):
    release = threading.Event()

    def read(key):
        return release.wait(TIMEOUT) if key == 1 else release.is_set()

    with serve(engine, read, queries={"timeout": 0.2, "concurrency": 1}) as site:
        with read_stream(f"{site.url}/1") as frames:
            assert receive(frames) == "query_failed"
        with read_stream(f"{site.url}/2") as frames:
            assert poll(f"{site.url}/2")[0] == []
            release.set()
            assert (
                next(frame for frame in frames if "result" in frame["data"])["data"]["result"]
                is True
            )


@on_sqlite
@pytest.mark.parametrize("is_decorated", [False, True])
def test_an_async_function_is_cancelled_at_the_timeout(engine, is_decorated):
    delays = [2 * TIMEOUT]

    async def read(key):
        await asyncio.sleep(delays.pop() if delays else 0)

    def decorated(key):
        return read(key)

    with (
        serve(engine, decorated if is_decorated else read, queries={"timeout": 0.2}) as site,
        read_stream(f"{site.url}/1") as frames,
    ):
        assert [receive(frames), receive(frames)] == ["query_failed", None]


@on_sqlite
def test_an_async_function_is_cancelled_under_flask(engine):
    metadata, cancelled = sa.MetaData(), threading.Event()
    live = Live(engine, metadata=metadata, queries={"timeout": 0.2})
    metadata.create_all(engine)

    @live.query("news")
    async def read():
        try:
            await asyncio.sleep(2 * TIMEOUT)
        finally:
            cancelled.set()

    live.channels(app := flask.Flask("site"))(lambda: [bind(read)])
    wait_until(lambda: "query_failed" in app.test_client().get("/live").text, TIMEOUT)
    live.close()
    assert cancelled.wait(TIMEOUT)


@on_sqlite
def test_access_rules_apply(engine):
    with serve(engine, namespaces=[Namespace(name="list", max_subscribers=1)]) as site:
        for end in (
            lambda: site.sync.publish("list:1", "closed", reauthorize=True),
            lambda: site.sync.publish("user:ada", "left", reauthorize=True),
            lambda: site.sync.revoke(user="ada"),
        ):
            with read_stream(f"{site.url}/1") as frames:
                assert receive(frames) == 0
                assert httpx.get(f"{site.url}/1").json()["code"] == "subscriber_limit"
                end()
                assert {frame["type"] for frame in frames} <= {"left", "stream_error"}
            wait_until(lambda: not site.gateway.node.statistics().streams, TIMEOUT)
        assert httpx.get(f"{site.url}/1?tidegate_poll=1").status_code == 403


@on_sqlite
def test_polls_share_a_result_and_carry_it_once(engine):
    with serve(engine) as site:
        url = f"{site.url}/1"
        wait_until(lambda: poll(url)[0] == [0], TIMEOUT)
        results, cursor = poll(url)
        assert (results, poll(url, cursor)[0], site.calls) == ([0], [], [1])
        site.change(1)
        wait_until(lambda: poll(url, cursor)[0] == [1], TIMEOUT)
        assert site.calls == [1, 1]
        with read_stream(url, headers={"last-event-id": cursor}) as frames:
            assert [receive(frames) for _ in range(3)] == ["replay_complete"] * 2 + [1]


@on_sqlite
@pytest.mark.parametrize(
    ("choose", "message"),
    [
        (lambda query: [query], r"list_posts is not bound.*bind\(list_posts"),
        (lambda query: [query(1)], r"invalid channel name \[.*\n.*as in \[bind"),
        (lambda query: query(1), r"invalid channel name \{.*\n.*as in \[bind"),
        (lambda query: [bind(query)], r"Cannot bind .*list_posts: missing .* 'key'"),
    ],
    ids=["unbound", "called", "returned", "no_arguments"],
)
def test_a_wrongly_bound_query_is_explained(live, choose, message):
    @live.query("list:{key}")
    def list_posts(key):
        return [{"id": key}]

    app = flask.Flask("site")
    app.testing = True
    live.channels(app)(lambda: choose(list_posts))
    with pytest.raises((TypeError, ValueError), match=message):
        app.test_client().get("/live")


def test_keyword_arguments_with_other_values_share_no_result():
    @Live.query("list")
    def read(**filters):
        return filters

    assert bind(read, owner=1, page=2) == bind(read, page=2, owner=1)
    filters = [{"owner": 1, "page": 2}, {"owner": 2, "page": 2}, {"owner": 2, "page": 1}]
    assert len({bind(read, **values) for values in filters}) == len(filters)
    with pytest.raises(TypeError, match="type dict"):
        bind(read, where={"owner": 1})


def test_arguments_are_compared_by_type_and_value(models):
    @Live.query("list:{key}")
    def read(key, option=None, factory=dict):
        return key

    noon = dt.datetime(2026, 1, 1, 12, tzinfo=dt.UTC)
    elsewhere = noon.astimezone(dt.timezone(dt.timedelta(hours=1)))
    values = [1, True, 1.0, "1", Decimal(1), Decimal("1.0"), (1,), (True,), noon, elsewhere]
    assert len({bind(read, 1, value) for value in values * 2}) == len(values)
    assert (read(3), bind(read, 1)) == (3, bind(read, option=None, key=1))
    for value in models.User(id=1), [1], ({},):
        with pytest.raises(TypeError, match="primary key"):
            bind(read, 1, value)
    with pytest.raises(TypeError, match="never be updated"):
        bind(read, (1, 2))
    for arguments, advice in ((None,), "never be updated"), ((1, "x" * 9000), "Pass a key"):
        with pytest.raises(ValueError, match=advice):
            bind(read, *arguments)
    with pytest.raises(ValueError, match="one query"):
        select_channels(to_grant([bind(read, 1), bind(read, 2)]))
    with pytest.raises(ConfigError, match="not a parameter"):
        Live.query("list:{other}")(read)
    with pytest.raises(ConfigError, match="max_bytes"):
        Live(sa.create_engine("sqlite://"), queries={"size": 1})
