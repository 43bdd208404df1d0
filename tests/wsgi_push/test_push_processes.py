"""The effects of ``wsgi_push`` on a worker process, and on streams when the worker exits."""

import logging
import os
import resource
import signal

import pytest
import sqlalchemy as sa
from flask import Flask

from tests.support.redis_servers import redis_server
from tests.support.servers import read_to_end, read_until, wait_until
from tests.wsgi_push.running import read_delays, run_site
from tidegate import Live
from tidegate.errors import ConfigError

pytestmark = [pytest.mark.slow, pytest.mark.linux, pytest.mark.server, pytest.mark.timeout(300)]

LOGIN_SECONDS = 0.05
STREAMS = 40


def assert_spread(delays):
    """No second may bring more logins than a worker can serve in it."""
    for start in delays:
        assert sum(start <= delay < start + 1 for delay in delays) * LOGIN_SECONDS < 1
    assert max(delays) > 2 * STREAMS * LOGIN_SECONDS


def test_reconnects_are_spread_by_their_cost(tmp_path):
    with run_site(tmp_path, "flask", "sync") as site:
        streams = [site.follow(f"/live?cost={LOGIN_SECONDS}") for _ in range(STREAMS)]
        assert_spread([read_delays(opening)[0] for _, opening in streams])  # for kill -9
        assert site.server.terminate(60) == 0
        endings = [read_to_end(sock) for sock, _ in streams]
        assert all(b"draining" in ending for ending in endings)
        assert_spread([read_delays(ending)[-1] for ending in endings])


@pytest.mark.long
@pytest.mark.parametrize(
    ("server", "timeout"), [("sync", "--timeout=5"), ("uwsgi", "--harakiri=5")]
)
def test_a_stream_outlasts_the_workers_timeout(tmp_path, server, timeout):
    with run_site(tmp_path, "flask", server, timeout, max_age=10) as site:
        pid = site.do("pid")
        sock, _ = site.follow()
        assert read_delays(read_to_end(sock))  # the frame of `max_age`
        assert site.do("pid") == pid


def test_max_age_keeps_the_usual_delay(tmp_path):
    with run_site(tmp_path, "flask", "sync", max_age=2) as site:
        site.follow("/live?cost=1.2")
        sock, opening = site.follow()
        assert read_delays(opening)[0] > 3
        ending = opening + read_to_end(sock)
        assert ending.endswith(b"0\r\n\r\n")
        assert read_delays(ending)[-1] <= 1.2


def test_a_forked_child_does_not_keep_streams_open(tmp_path):
    with run_site(tmp_path, "flask", "sync") as site:
        sock, _ = site.follow()
        child = site.do("fork")
        try:
            site.commit("after the fork")
            read_until(sock, b"after the fork")
            os.kill(site.do("pid"), signal.SIGKILL)
            read_to_end(sock)
        finally:
            os.kill(child, signal.SIGKILL)


def test_streams_leave_half_of_the_descriptors(tmp_path):
    with run_site(tmp_path, "flask", "sync", open_files=200) as site:
        streams = sum(site.try_to_follow() for _ in range(120))
        assert 40 < streams < 100
        wait_until(site.list_fallbacks)
        (line,) = site.list_fallbacks()
        assert "file descriptors" in line
        site.close_streams()
        wait_until(site.try_to_follow)


def test_streams_leave_the_low_descriptors_to_select(tmp_path):
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(limits[0], 4096), limits[1]))
    try:
        with run_site(tmp_path, "flask", "sync") as site:
            for _ in range(1100):
                site.follow()
            assert site.do("select") < 100
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)


def test_a_frozen_broker_holds_the_worker_only_once(tmp_path):
    with redis_server() as redis, run_site(tmp_path, "flask", "sync", broker=redis.url) as site:
        sock, _ = site.follow()
        redis.freeze()
        try:
            socks = [site.connect(f"/live?room=room:new-{number}") for number in range(20)]
            refusals = []
            for refused in socks:
                refusals.append(read_until(refused, b'"_meta"', 30))
                refused.close()
            assert all(b"broker_unavailable" in refusal for refusal in refusals)
            assert sum(b"did not respond" in refusal for refusal in refusals) <= 1
        finally:
            redis.thaw()
        site.wait_for_start()
        site.commit("recovered")
        read_until(sock, b"recovered", 60)
        assert len(site.list_fallbacks()) <= 1


def test_flask_run_streams(tmp_path):
    with run_site(tmp_path, "flask", "flask") as site:
        sock, _ = site.follow()
        site.commit("in development")
        read_until(sock, b"in development")


def test_without_the_option_a_request_polls(tmp_path):
    with run_site(tmp_path, "flask", "sync", push=False) as site:
        assert b'"poll":true' in read_to_end(site.connect())
    assert not site.list_fallbacks()


def test_a_server_without_a_socket_polls_and_warns_once(tmp_path, caplog):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/app.db")
    metadata = sa.MetaData()
    live = Live(engine, metadata=metadata, wsgi_push=True)
    metadata.create_all(engine)
    app = Flask(__name__)
    live.channels(app)(lambda: ["room:1"])
    try:
        for _ in range(3):
            wait_until(lambda: b'"poll":true' in app.test_client().get("/live").data)
    finally:
        live.close()
        engine.dispose()
    (record,) = (record for record in caplog.records if "wsgi_push" in record.getMessage())
    assert record.levelno == logging.WARNING
    assert "does not offer the request's socket" in record.getMessage()


@pytest.mark.parametrize("value", ["false", 1, None])
def test_the_option_must_be_a_boolean(value):
    with pytest.raises(ConfigError, match=r"wsgi_push is .*Use True or False"):
        Live(sa.create_engine("sqlite://"), wsgi_push=value)
