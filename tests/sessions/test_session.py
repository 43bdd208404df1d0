import pytest

from tidegate.channel import Channel
from tidegate.errors import SnapshotConflict
from tidegate.sessions.session import Session, is_session_id


@pytest.fixture
def session():
    return Session("s", Channel("s"), 100.0)


@pytest.mark.parametrize("good", ["a", "AZaz09._~-", "x" * 128])
def test_valid_session_ids(good):
    assert is_session_id(good)


@pytest.mark.parametrize(
    "bad", ["", ".", "..", "x" * 129, "a b", "a/b", "é", "a\n", "a:b", None, 3]
)
def test_invalid_session_ids(bad):
    assert not is_session_id(bad)


def test_publishing_goes_to_the_channel(session):
    event = session.publish("a", 1, originator_client_id="me")
    assert (event.id, event.type, event.data, event.originator_client_id) == (1, "a", 1, "me")


def test_conflicting_snapshot_keeps_the_previous_one(session):
    session.publish("a")
    session.put_snapshot({"n": 1}, 1)
    with pytest.raises(SnapshotConflict):
        session.put_snapshot({"n": 2}, 2)
    assert session.snapshot.state == {"n": 1}
