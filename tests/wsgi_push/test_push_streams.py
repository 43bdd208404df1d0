"""With ``wsgi_push``, real WSGI servers send ordinary streams, or else fall back to polls."""

import random
import re
import socket
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

import pytest

from tests.support.servers import open_stream, read_to_end, read_until, wait_until
from tests.wsgi_push.running import count_sockets, read_delays, run_site
from tidegate.stream.peer import reset_on_close

pytestmark = [pytest.mark.linux, pytest.mark.server, pytest.mark.timeout(300)]

SITES = [
    "django-sync",
    "flask-gthread",
    pytest.param("flask-flask", marks=pytest.mark.long),
    pytest.param("django-uwsgi", marks=pytest.mark.backends),
    pytest.param("flask-uwsgi-threads", marks=pytest.mark.long),
    pytest.param("flask-uwsgi-router", marks=pytest.mark.long),
    pytest.param("django-gthread", marks=pytest.mark.long),
    pytest.param("flask-sync", marks=pytest.mark.long),
]


@pytest.fixture(scope="module", params=SITES)
def running(request, tmp_path_factory):
    framework, _, server = request.param.partition("-")
    with run_site(tmp_path_factory.mktemp("site"), framework, server) as site:
        site.framework = framework
        # After a reset, Werkzeug leaves the closing of its own epoll to the garbage collector.
        site.closes_selectors = server != "flask"
        yield site


@pytest.fixture
def site(running):
    yield running
    running.close_streams()


def test_a_client_can_ask_for_a_heartbeat_after_each_burst(site):
    headers = "Accept: text/event-stream", "Content-Language: x-heartbeat"
    with open_stream(site.server.address, "/live", *headers) as sock:
        read_until(sock, b": hb\n\n", 12)  # an ordinary heartbeat takes 15 s


def test_streams_hold_no_worker_and_resume(site):
    streams = [site.follow() for _ in range(8)]
    site.commit("first")
    for sock, opening in streams:
        assert opening.lower().count(b"\r\nconnection: ") == 1
        read_until(sock, b'"first"')
    cursor = re.search(r"last-event-id: (\S+)", streams[0][1].decode(), re.IGNORECASE)[1]
    read_until(site.connect("/live", f"Last-Event-ID: {cursor}"), b'"first"')


def test_a_stream_has_the_login_and_the_cookies_of_a_poll(site):
    poll = site.http.get("/live?user=eve&tidegate_poll=1")
    assert '"poll":true' in poll.text
    with site.http.stream("GET", "/live?user=eve") as stream:
        assert "content-length" not in stream.headers
        assert stream.headers["tidegate-login"] == poll.headers["tidegate-login"]
        assert stream.cookies["seen"] == "yes"
    other_user = site.http.get("/live?user=ada&tidegate_poll=1")  # with the same channels
    assert other_user.headers["tidegate-login"] != poll.headers["tidegate-login"]


def test_each_kind_of_view_and_client_streams(site):
    paths = ["/live", "/live?wsgi=forward"]
    if site.framework == "django":
        paths += ["/live-async", "/live-atomic"]
    socks = [site.follow(path, "Accept-Encoding: gzip")[0] for path in paths]
    with socket.create_connection(site.server.address, 20) as old:
        old.sendall(b"GET /live HTTP/1.0\r\nHost: 127.0.0.1\r\n\r\n")
        read_until(old, b"stream_open")
        site.commit("for all")
        for sock in *socks, old:
            read_until(sock, b'"for all"')


def test_a_live_query_is_pushed(site):
    sock = site.connect("/live?query")
    received = read_until(sock, b'"events":')
    assert b'"poll":true' not in received
    count = int(re.search(rb'"events":(\d+)', received)[1])
    site.commit("counted")
    read_until(sock, b'"events":%d' % (count + 1))


def test_presence_follows_the_stream(site):
    sock, _ = site.follow("/live?user=grace&room=room:2")
    wait_until(lambda: "grace" in site.do("presence", name="room:2"))
    sock.close()
    wait_until(lambda: "grace" not in site.do("presence", name="room:2"), 60)


def test_a_limit_refuses_instead_of_polling(site):
    request = "/live?user=greedy", "X-Forwarded-For: 192.0.2.1"  # loopback has no limits
    site.follow(*request)
    site.follow(*request)
    assert b"stream_open" not in read_until(site.connect(*request), b"stream_limit")


def test_revocation_ends_and_refuses_streams(site):
    sock, _ = site.follow("/live?user=mallory")
    site.do("revoke", user="mallory")
    assert b"revoked" in read_to_end(sock)
    assert site.http.get("/live?user=mallory").status_code == 403


@pytest.mark.parametrize("cause", ["disconnect", "reauthorize"])
def test_a_client_that_leaves_alone_does_not_wait_for_its_turn(site, cause):
    site.follow("/live?cost=1.2")
    sock, opening = site.follow("/live?user=ada&room=room:3")
    assert read_delays(opening)[0] > 3
    if cause == "disconnect":
        site.do("disconnect", user="ada")
    else:
        site.commit("moved", "room:3", reauthorize=True)
    assert read_delays(read_to_end(sock))[-1] < 2


def test_a_slow_reader_is_evicted_and_delays_nobody(site):
    slow, _ = site.follow("/live?room=room:4", receive_buffer=4096)
    fast, _ = site.follow("/live?room=room:4")
    with ThreadPoolExecutor(1) as pool:
        reading = pool.submit(read_until, fast, b'"last"', 120)
        for _ in range(12):
            site.commit("x" * 900_000, "room:4")
        site.commit("last", "room:4")
        reading.result()
    with suppress(ConnectionResetError):
        assert b'"last"' not in read_to_end(slow)


@pytest.mark.parametrize(
    "fault", ["wsgi=buffer", "wsgi=look_ahead", "wsgi=rewrite", "wsgi=compress", "content"]
)
def test_middleware_that_touches_the_body_gets_a_poll(site, fault):
    cursor = site.http.get("/live?tidegate_poll=1").headers["last-event-id"]
    witness, _ = site.follow()
    site.commit(fault)
    read_until(witness, fault.encode())
    # Only requests with the same encodings poll from now on.
    headers = {"Last-Event-ID": cursor, "Accept-Encoding": f"deflate, {fault}"}
    for _ in range(2):
        response = site.http.get(f"/live?{fault}", headers=headers).raise_for_status()
        assert '"poll":true' in response.text
        assert response.text.count(f'"{fault}"') == 1
        assert response.text.endswith(": appended\n\n") == (fault == "content")
    wait_until(site.list_fallbacks)
    assert len(set(site.list_fallbacks())) == len(site.list_fallbacks())
    site.follow()


def test_middleware_may_drop_a_started_body(site):
    response = site.http.get("/live?wsgi=replace")
    assert (response.status_code, response.text) == (418, "replaced")


def test_a_dropped_body_frees_its_place_in_the_limit(site):
    address = "192.0.2.2"  # loopback has no limits
    for _ in range(2):
        site.http.get("/live?user=dropped&wsgi=replace", headers={"X-Forwarded-For": address})
    site.follow("/live?user=dropped", f"X-Forwarded-For: {address}")


def test_a_request_with_a_body_polls(site):
    assert '"poll":true' in site.http.request("GET", "/live", content=b"body").text
    wait_until(lambda: any("without a body" in line for line in site.list_fallbacks()))


@pytest.mark.parametrize("count", [100, pytest.param(2000, marks=pytest.mark.long)])
def test_aborted_streams_leak_nothing_and_reach_no_other_client(site, count):
    pid = site.do("pid")
    keeper, _ = site.follow("/live?room=room:keeper")  # so that the engine and the relay stay up
    count_open = partial(count_sockets, pid, selectors=site.closes_selectors)
    before = count_open()

    def abort(number):
        rng = random.Random(number)
        room = f"room:abort-{number % 50}"
        middleware = rng.choice(["", "", "", "forward", "rewrite"])
        path = f"/live?room={room}&wsgi={middleware}"
        encoding = f"Accept-Encoding: abort-{number}"  # or a failed probe would stop the others
        received = b""
        with open_stream(site.server.address, path, encoding) as sock:
            moment = rng.choice(["at once", "soon", "soon", "head", "open"])
            if moment == "soon":
                time.sleep(rng.uniform(0, 0.03))
            elif moment != "at once":
                received = read_until(sock, b"\r\n\r\n" if moment == "head" else b"stream_open", 60)
            sock.setblocking(False)
            with suppress(BlockingIOError):
                received += sock.recv(65536)
            if rng.random() < 0.5:
                reset_on_close(sock)
        assert received.count(b"HTTP/1.") <= 1
        assert b"HTTP/1.".startswith(received[:7])
        assert set(re.findall(rb'"(room:[\w-]+)"', received)) <= {room.encode()}
        if number % 10 == 0:
            site.commit(number, room)
            assert site.do("pid") == pid

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(abort, range(count)))
    site.commit("still open", "room:keeper")
    assert b"abort" not in read_until(keeper, b"still open", 60)
    wait_until(lambda: count_open() <= before, 60)
