"""Channel names from values, in Python and in SQL, and the warning about ambiguous templates."""

import itertools
import uuid

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Mapped, Session, mapped_column

from tests.live.helpers import on_postgres, take_events
from tidegate import Live, channel_name
from tidegate.errors import ConfigError, InvalidChannelName
from tidegate.live.channels import encode_channel

VALUES = ["a", "a:b", "a%3Ab", "a%253Ab", ":", "%", "%:", "Zoë", "..", "~" + "0" * 64, "x" * 300]


def test_different_values_give_different_channels():
    pairs = list(itertools.product(VALUES, repeat=2))
    assert len({encode_channel(channel_name("notes", *pair)) for pair in pairs}) == len(pairs)


def test_literals_and_single_fields_are_not_escaped():
    assert channel_name("user", "urn:x:1") == "user:urn:x:1"
    assert channel_name("user:{name}:billing", "a:b") == "user:a:b:billing"
    assert channel_name("eu:notes", 7, "50%") == "eu:notes:7:50%"


def test_bad_parts_are_explained():
    with pytest.raises(ConfigError, match="has 2 fields"):
        channel_name("a:{b}:{c}", 1)
    with pytest.raises(InvalidChannelName):
        channel_name("user", None)


@on_postgres
def test_sql_builds_the_same_names(live, engine):
    calls = [
        (template, value) for template in ("user", "{}", "room.{a}", "{a}:b") for value in VALUES
    ]
    calls += [("notes", *pair) for pair in itertools.product(VALUES[:8], repeat=2)]
    with engine.begin() as connection:
        for call in [*calls, ("all",)]:
            name = connection.scalar(sa.select(sa.func.tidegate_channel(*call)))
            assert name == encode_channel(channel_name(*call)), call
        assert connection.scalar(sa.text("SELECT tidegate_channel('user', NULL)")) is None


@on_postgres
def test_a_stale_session_publishes_to_the_stored_owner(engine, models):
    class Note(models.Base):
        __tablename__ = "notes"
        id: Mapped[uuid.UUID] = mapped_column(primary_key=True)
        owner: Mapped[uuid.UUID]
        text: Mapped[str] = mapped_column(default="")

    Live(engine).watch(Note, "user:{owner}", fields=["text"])
    models.Base.metadata.create_all(engine)
    key, first, second = (uuid.uuid4() for _ in range(3))
    with Session(engine, expire_on_commit=False) as stale, engine.connect() as other:
        stale.add(note := Note(id=str(key).upper(), owner=str(first).upper()))
        stale.commit()
        assert take_events(engine)[0][:2] == (f"user:{first}", "note.created")
        other.execute(sa.update(Note).values(owner=second))
        other.commit()
        take_events(engine)
        note.text = "private"
        stale.commit()
    data = {"id": str(key), "text": "private"}
    assert take_events(engine) == [(f"user:{second}", "note.updated", data)]
