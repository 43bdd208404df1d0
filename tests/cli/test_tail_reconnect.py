"""``tidegate tail`` waits for a missing session, with the same timeout in each outage."""

import pytest

from tidegate.cli.commands.tail import follow_across_restarts
from tidegate.errors import StreamRefused

pytestmark = pytest.mark.timeout(60)


class Script:
    """A scripted stream, which takes one step for each event that is requested."""

    def __init__(self, *steps):
        self.steps = list(steps)
        self.connects = 1
        self.reopened = []
        self.cursor, self.epoch = "e1-7", "e1"

    def statistics(self):
        return self

    async def reopen(self, cursor, epoch):
        self.reopened.append((cursor, epoch))

    async def __anext__(self):
        step = self.steps.pop(0) if self.steps else StopAsyncIteration()
        if isinstance(step, Exception):
            raise step
        self.connects += 1
        return step


GONE = StreamRefused(404, "session_not_found", "no such session")


async def test_each_outage_is_reported_once_and_resumes():
    stream, said = Script("a", GONE, GONE, "b", GONE, "c"), []
    events = follow_across_restarts(stream, retry_timeout=60, say=said.append, rng=lambda: 1.0)
    assert [event async for event in events] == ["a", "b", "c"]
    assert said == ["session is gone; waiting for it"] * 2
    assert stream.reopened == [("e1-7", None)] * 3


async def test_plain_cursor_keeps_its_epoch():
    stream = Script(GONE)
    stream.cursor = "7"
    events = follow_across_restarts(stream, retry_timeout=60, say=lambda _: None, rng=lambda: 1.0)
    assert [event async for event in events] == []
    assert stream.reopened == [("7", "e1")]


@pytest.mark.parametrize(
    "refusal", [GONE, StreamRefused(404, None, "a proxy's"), StreamRefused(403, "x", "no")]
)
async def test_zero_timeout_or_other_refusal_raises(refusal):
    events = follow_across_restarts(Script(refusal), retry_timeout=0, say=lambda _: None)
    with pytest.raises(StreamRefused):
        await anext(events)


async def test_session_is_created_before_each_attempt():
    made = []

    async def make():
        made.append(1)

    stream = Script(GONE, GONE, "a")
    events = follow_across_restarts(
        stream, retry_timeout=60, make=make, say=lambda _: None, rng=lambda: 1.0
    )
    assert [event async for event in events] == ["a"]
    assert len(made) == 2
