"""A process pushes to a limited number of streams, so that open tabs cannot fill a proxy."""

import pytest
import sqlalchemy as sa

from tests.support.servers import read_until, wait_until
from tests.wsgi_push.running import run_site
from tidegate import Live
from tidegate.errors import ConfigError

pytestmark = [pytest.mark.slow, pytest.mark.linux, pytest.mark.server, pytest.mark.timeout(300)]


def count_streams(site, requests):
    return sum(site.try_to_follow() for _ in range(requests))


def list_warnings(site):
    return [line for line in site.server.lines if "wsgi_max_streams" in line]


def test_clients_over_the_default_limit_poll(tmp_path):
    with run_site(tmp_path, "flask", "gthread", namespaces=[]) as site:
        assert count_streams(site, 25) == 25
        assert list_warnings(site) == []
        assert count_streams(site, 5) == 0
        cursor = site.http.get("/live").headers["last-event-id"]
        site.commit("for a poll")
        wait_until(
            lambda: "for a poll" in site.http.get("/live", headers={"Last-Event-ID": cursor}).text
        )
        wait_until(lambda: list_warnings(site))
        (warning,) = list_warnings(site)
        assert "proxy's limit" in warning
        site.close_streams()
        for _ in range(25):
            wait_until(site.try_to_follow)
        assert not site.try_to_follow()


def test_only_open_streams_count(tmp_path):
    with run_site(tmp_path, "django", "sync", wsgi_max_streams=3) as site:
        ada = "/live?user=ada", "X-Forwarded-For: 192.0.2.1"  # loopback has no limit per user
        for _ in range(2):
            site.follow(*ada)
        read_until(site.connect(*ada), b"stream_limit", 10)
        for number, fault in enumerate(["wsgi=replace", "wsgi=buffer", "wsgi=rewrite", "content"]):
            site.http.get(f"/live?{fault}", headers={"Accept-Encoding": f"other-{number}"})
        wait_until(site.try_to_follow)
        assert not site.try_to_follow()


@pytest.mark.parametrize("callback", [None, "on_user_offline"])
def test_presence_lifts_the_default_limit(tmp_path, callback):
    options = {"namespaces": [], "callback": callback} if callback else {}
    with run_site(tmp_path, "flask", "sync", **options) as site:
        assert count_streams(site, 30) == 30
        wait_until(lambda: list_warnings(site))
        (warning,) = list_warnings(site)
        assert "presence" in warning


@pytest.mark.parametrize("framework", ["flask", "django"])
def test_a_namespace_without_history_lifts_the_default_limit(tmp_path, framework):
    with run_site(tmp_path, framework, "sync", history_size=0) as site:
        assert count_streams(site, 30) == 30
        wait_until(lambda: list_warnings(site))
        (warning,) = list_warnings(site)
        assert "history_size=0" in warning


@pytest.mark.parametrize(
    "options", [{"history_size": 1}, {"history_size": 0, "wsgi_max_streams": 25}]
)
def test_a_short_history_or_an_explicit_value_keeps_the_limit(tmp_path, options):
    with run_site(tmp_path, "flask", "sync", **options) as site:
        assert count_streams(site, 30) == 25


def test_none_lifts_the_limit_without_a_warning(tmp_path):
    with run_site(tmp_path, "django", "sync", wsgi_max_streams=None) as site:
        assert count_streams(site, 30) == 30
    assert list_warnings(site) == []


@pytest.mark.parametrize("value", ["25", True, 0, -1, 2.5])
def test_the_limit_must_be_a_positive_integer(value):
    with pytest.raises(ConfigError, match=r"wsgi_max_streams is .* or None for no limit"):
        Live(sa.create_engine("sqlite:///unused.db"), wsgi_max_streams=value)
