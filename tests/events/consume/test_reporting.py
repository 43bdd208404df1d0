"""The error sink receives the events that will not be handled."""

from functools import partial
from unittest.mock import AsyncMock

import msgspec
import pytest

from tests.events.support import frame
from tidegate.events import EventBus, RawEvent, Retry, event
from tidegate.events.consume.reporting import Reporter, log_error
from tidegate.events.transports import Frame


def test_sink_receives_the_published_class():
    seen = []
    classes = [event("sink.told")(msgspec.defstruct(name, [])) for name in ("First", "Second")]
    for cls in classes:
        Reporter(lambda _, envelope: seen.append(type(envelope.payload)))(
            OSError(), Frame(frame(cls(), type="sink.told").envelope, b"{}")
        )
    assert seen == classes


def test_sink_gets_a_copy_of_headers():
    sent = frame({"user_id": "7"}, headers={"a": "b"})
    Reporter(lambda _, envelope: envelope.headers.clear())(OSError(), sent)
    assert sent.envelope.headers == {"a": "b"}


@pytest.mark.parametrize("body", [b"{", b"\xff", b"[" * 100_000 + b"]" * 100_000])
def test_sink_receives_undecodable_payloads(body):
    seen = []
    for event_type in ("user.created", "nobody.knows"):
        envelope = frame(type=event_type).envelope
        Reporter(lambda _, envelope: seen.append(envelope.payload))(
            OSError(), Frame(envelope, body)
        )
    assert seen == [
        RawEvent(published_type, msgspec.Raw(body))
        for published_type in ("user.created", "nobody.knows")
    ]


def test_a_sink_that_fails_is_logged(caplog):
    def fail(error, envelope):
        raise error

    # What `pytest.fail` raises is no Exception either.
    for error in (KeyError(), BaseException()):
        caplog.clear()
        Reporter(fail)(error, frame({"user_id": "7"}))
        assert "the error sink failed on user.created" in caplog.text


def test_a_sink_may_end_the_process():
    def end(error, envelope):
        raise SystemExit(3)

    with pytest.raises(SystemExit) as caught:
        Reporter(end)(OSError(), frame({"user_id": "7"}))
    assert caught.value.code == 3


def test_default_sink_logs_the_cause(caplog):
    log_error(OSError("away"), frame(1).envelope)
    assert "was not handled: away" in caplog.text


class Sink:
    async def __call__(self, error, envelope):
        pass

    async def tell(self, error, envelope):
        pass


@pytest.mark.parametrize("sink", [Sink().tell, Sink(), partial(Sink().tell), AsyncMock()])
def test_async_sink_is_rejected(sink):
    with pytest.raises(TypeError, match="error_sink"):
        EventBus(error_sink=sink)


async def test_retries_are_logged_without_secrets_at_most_twice_a_minute(caplog, monkeypatch):
    now = [1000.0]
    monkeypatch.setattr("tidegate._internal.throttle.monotonic", lambda: now[0])
    bus = EventBus(error_sink=lambda *_: None)

    @bus.on("mail", retry=Retry(attempts=6, base=0))
    async def send():
        now[0] += 10
        raise OSError("refused\npassword=hunter2")

    @bus.on("mail")
    async def never_retried():
        raise OSError

    async with bus:
        await bus.publish(RawEvent("mail", 1), id="m1")
    start = f"Handler {bus.subscriptions[0].name} failed on mail m1"
    end = "and retries in 0.0 s: OSError: refused password=***"
    assert caplog.messages == [
        f"{start} (attempt 1), {end}",
        f"{start} (attempt 4), {end} (2 earlier failures were not logged)",
    ]
    assert {(record.levelname, record.exc_info) for record in caplog.records} == {("WARNING", None)}
