from datetime import UTC, datetime

from tidegate.errors import HandlerCrashed
from tidegate.events.dlq import dead_letter, is_dead_letter
from tidegate.events.model.envelope import Envelope, check_envelope

NOW = datetime(2026, 1, 2, tzinfo=UTC)
EVENT = Envelope(
    id="e1",
    type="x" * 115,
    source="shop",
    occurred_at=NOW,
    published_at=NOW,
    key="u1",
    correlation_id="r1",
    headers={f"h{number}": "" for number in range(32)} | {"traceparent": "t"},
    payload={"a": 1},
)
FAILURE = OSError("password=hunter2")


def given_up(event=EVENT, error=FAILURE, group="mail"):
    return dead_letter(event, error, attempts=5, group=group, now=datetime(2026, 1, 3, tzinfo=UTC))


def test_dead_letter_adds_failure_headers():
    dead = given_up()
    check_envelope(dead)
    assert dead.type == "tidegate-dlq." + EVENT.type
    assert (dead.key, dead.correlation_id, dead.payload) == ("u1", "r1", {"a": 1})
    assert (dead.occurred_at, dead.published_at) == (NOW, datetime(2026, 1, 3, tzinfo=UTC))
    assert dict(dead.headers.items() - EVENT.headers.items()) == {
        "tidegate.dlq": "1",
        "tidegate.error": "OSError: password=***",
        "tidegate.attempts": "5",
        "tidegate.group": "mail",
        "tidegate.causation_id": "e1",
    }


def test_dead_letter_names_the_original_error():
    crash = HandlerCrashed("a", "handler", "failed")
    assert given_up(error=crash).headers["tidegate.error"].startswith("HandlerCrashed: ")
    crash.__cause__ = KeyError("a")
    assert given_up(error=crash).headers["tidegate.error"] == "KeyError: 'a'"


def test_dead_letter_id_is_stable_per_group():
    ids = {given_up(group=group).id for group in ("mail", "mail", "search", None)}
    assert len(ids) == 3
    assert EVENT.id not in ids


def test_dead_letter_is_not_dead_lettered_again():
    dead = given_up()
    assert is_dead_letter(dead)
    assert not is_dead_letter(EVENT)
    assert given_up(dead) is None
