"""Whose streams a membership's event ends, as docs/guides/production.md says."""

from contextlib import contextmanager

import pytest
import sqlalchemy as sa
from fastapi import FastAPI
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from tests.live.helpers import next_event, on_sqlite, read_stream
from tests.support.servers import serve_app, wait_until
from tidegate import Live

pytestmark = [pytest.mark.slow, on_sqlite]


class Site:
    """Users 1 and 2 are in team 7. Memberships publish to the template's channel."""

    def __init__(self, engine, template):
        class Base(DeclarativeBase):
            pass

        class Membership(Base):
            __tablename__ = "memberships"
            user_id: Mapped[int] = mapped_column(primary_key=True)
            team_id: Mapped[int]

        self.engine = engine
        self.model = Membership
        self.live = Live(engine)
        self.live.watch(Membership, template, reauthorize=True)
        Base.metadata.create_all(engine)
        with self.live.suppress():
            self.add(1)
            self.add(2)

    def add(self, user):
        with Session(self.engine) as session, session.begin():
            session.add(self.model(user_id=user, team_id=7))

    def remove(self, user):
        with Session(self.engine) as session, session.begin():
            session.delete(session.get(self.model, user))

    @contextmanager
    def serve(self, *, has_own_channel=True):
        app = FastAPI()

        @self.live.channels(app, "/live")
        def channels(user: int):
            with Session(self.engine) as session:
                teams = session.scalars(sa.select(self.model.team_id).filter_by(user_id=user))
                names = [f"team:{team}" for team in teams]
            return [f"user:{user}", *names] if has_own_channel else names

        with serve_app(app) as url:
            yield lambda user: read_stream(f"{url}/live?user={user}")

    def assert_receives(self, frames, channel):
        self.live.gateway.sync.publish(channel, "said", "hello")
        assert next_event(frames) == (channel, "said", "hello")


def read_to_end(frames):
    return [frame["type"] for frame in frames]


def test_the_users_channel_ends_only_that_users_stream(engine):
    site = Site(engine, "user:{user_id}")
    with site.serve() as follow, follow(1) as leaver, follow(2) as member, follow(3) as joiner:
        site.remove(1)
        assert read_to_end(leaver) == ["membership.deleted"]
        site.add(3)
        assert read_to_end(joiner) == ["membership.created"]
        site.assert_receives(member, "team:7")


def test_a_stream_without_the_users_channel_outlasts_the_removal(engine):
    site = Site(engine, "user:{user_id}")
    with site.serve(has_own_channel=False) as follow, follow(1) as leaver:
        gateway = site.live.gateway.sync
        before = gateway.channel("user:1").position
        site.remove(1)
        wait_until(lambda: gateway.channel("user:1").position != before, 60)
        site.assert_receives(leaver, "team:7")


def test_the_teams_channel_ends_every_members_stream_but_not_a_joiners(engine):
    site = Site(engine, "team:{team_id}")
    with site.serve() as follow, follow(1) as first, follow(2) as second, follow(3) as joiner:
        site.add(3)
        assert read_to_end(first) == read_to_end(second) == ["membership.created"]
        site.assert_receives(joiner, "user:3")
