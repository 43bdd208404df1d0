"""Results whose queries have the same channels share a subscription."""

from contextlib import ExitStack, contextmanager
from types import SimpleNamespace

import httpx
import sqlalchemy as sa
from fastapi import FastAPI

from tests.live.helpers import on_sqlite, read_stream
from tests.queries.query_clients import TIMEOUT, receive
from tests.support.servers import serve_app, wait_until
from tidegate import Live, Namespace, bind


@contextmanager
def serve_team(engine, **options):
    app, metadata = FastAPI(), sa.MetaData()
    live = Live(engine, metadata=metadata, broker="memory:", **options)
    metadata.create_all(engine)
    site = SimpleNamespace(value="first", gateway=live.gateway, sync=live.gateway.sync)

    @live.query("team:1")
    def read_tasks(user):
        return [user, site.value]

    @live.channels(app, "/{user}")
    async def choose(user: int):
        return [f"user:{user}", bind(read_tasks, user)]

    with serve_app(app) as site.url, ExitStack() as streams:

        def follow(user):
            frames = streams.enter_context(read_stream(f"{site.url}/{user}"))
            assert receive(frames) == [user, site.value]
            return frames

        site.follow = follow
        yield site


def find_team(site):
    return next(channel for channel in site.gateway.node.channels() if channel.name == "team:1")


@on_sqlite
def test_one_subscription_updates_every_result_and_ends_every_viewer(engine):
    with serve_team(engine) as site:
        with read_stream(f"{site.url}/9") as first:  # it leaves the subscription to the others
            assert receive(first) == [9, "first"]
            viewers = [site.follow(user) for user in range(3)]
        team = find_team(site)
        wait_until(lambda: (team.streams, team.sharing) == (3, 2), TIMEOUT)
        for site.value in "second", "third":
            site.sync.publish("team:1", "changed")
            assert [receive(frames) for frames in viewers] == [[n, site.value] for n in range(3)]
        site.sync.publish("team:1", "closed", reauthorize=True)
        assert [list(frames) for frames in viewers] == [[], [], []]
        wait_until(lambda: not site.gateway.node.statistics().streams, TIMEOUT)
        site.follow(0)


@on_sqlite
def test_joining_a_watcher_evaluates_a_result_that_only_polls_have_followed(engine):
    with serve_team(engine) as site:
        other = site.follow(1)
        url = f"{site.url}/2?tidegate_poll=1"
        wait_until(lambda: "first" in httpx.get(url, timeout=TIMEOUT).text, TIMEOUT)
        site.value = "second"
        site.sync.publish("team:1", "changed")
        assert receive(other) == [1, "second"]
        site.follow(2)


@on_sqlite
def test_each_result_counts_towards_max_subscribers(engine):
    with serve_team(engine, namespaces=[Namespace(name="team", max_subscribers=2)]) as site:
        viewers = [site.follow(user) for user in range(2)]
        assert httpx.get(f"{site.url}/2", timeout=TIMEOUT).json()["code"] == "subscriber_limit"
        site.value = "second"
        site.sync.publish("team:1", "changed")
        assert [receive(frames) for frames in viewers] == [[0, "second"], [1, "second"]]
