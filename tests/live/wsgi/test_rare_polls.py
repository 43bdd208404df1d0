"""A process stays awake between rare polls, and `poll_interval` sets their pace."""

import flask
import pytest
import sqlalchemy as sa

from tests.live.flask_polls import poll
from tests.live.helpers import on_sqlite
from tests.support.servers import wait_until
from tidegate import Live
from tidegate._internal import activity
from tidegate.errors import ConfigError

pytestmark = pytest.mark.slow


@pytest.fixture
def create_site(live, engine):
    sites = []

    def create(**options):
        site = Live(engine, metadata=sa.MetaData(), **options)
        sites.append(site)
        app = flask.Flask(__name__)
        site.channels(app)(lambda: ["news"])
        return site, app.test_client()

    yield create
    for site in sites:
        site.close()


@on_sqlite
def test_a_poll_postpones_sleep(create_site, monkeypatch):
    real_clock = activity.monotonic
    skipped = 0
    monkeypatch.setattr(activity, "monotonic", lambda: real_clock() + skipped)
    site, client = create_site()
    poll(client, "/live")
    tracker = site.gateway.node.activity
    checks = []
    monkeypatch.setattr(tracker, "uses", [*tracker.uses, lambda: checks.append(skipped)])
    plans = []

    async def plan_sleep():
        plans.append(skipped)
        return 0.0

    monkeypatch.setattr(tracker.relays[0], "plan_sleep", plan_sleep)
    skipped = 20
    wait_until(lambda: checks.count(20) >= 2, 60)
    assert plans == []
    skipped = 80
    wait_until(lambda: plans, 60)


@on_sqlite
@pytest.mark.parametrize(("options", "retry"), [({}, 2000), ({"poll_interval": 7.5}, 7500)])
def test_poll_interval_reaches_the_client(create_site, options, retry):
    _, client = create_site(**options)
    assert f"retry: {retry}\n" in poll(client, "/live").text


@pytest.mark.parametrize("interval", [0, -1, True, "2", float("nan"), 10**6])
def test_an_invalid_poll_interval_is_refused(interval):
    with pytest.raises(ConfigError, match="poll_interval"):
        Live(sa.create_engine("sqlite://"), poll_interval=interval)
