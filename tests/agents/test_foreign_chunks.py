"""A chunk that the client's protocol lacks is sent, with one warning per type."""

import re
import secrets

import pytest
from ag_ui.core import EventType
from anthropic.types import RawMessageStopEvent
from langchain_core.messages import AIMessageChunk
from openai.types.chat import ChatCompletionChunk
from openai.types.responses import ResponseTextDeltaEvent

from tests.integration.followers import PROGRAMS
from tidegate import Gateway
from tidegate.errors import RunFailed
from tidegate.integrations import ag_ui, ai_sdk, openai
from tidegate.runs import Runs

MODULES = PROGRAMS / "node_modules"
each_adapter = pytest.mark.parametrize("adapter", [ai_sdk, ag_ui, openai])


async def play(adapter, *items):
    """Return the chunks that a client receives."""
    async with Gateway("memory:") as gateway, Runs(gateway) as runs:
        if adapter is openai:
            run = await openai.start(runs, items, user=1, model="m")
        elif adapter is ag_ui:
            body = {"threadId": "t", "runId": "r", "messages": []}
            run = await ag_ui.start(runs, body, items, user=1)
        else:
            run = await ai_sdk.start(runs, "chat", items, user=1)
        return [event.data async for event in run.events()]


def list_warnings(caplog):
    return [message for message in caplog.messages if "which is not part of the" in message]


async def test_no_type_of_the_ai_sdk_is_foreign(caplog):
    schema = (MODULES / "ai/src/ui-message-stream/ui-message-chunks.ts").read_text()
    types = set(re.findall(r"^ {8}type: z\.literal\('(.+)'\)", schema, re.MULTILINE))
    assert len(types) > 25
    others = [*types - {"error", "abort"}, "data-tide", "done"]
    await play(ai_sdk, *({"type": kind} for kind in others))
    for kind in "error", "abort":
        with pytest.raises(RunFailed):
            await play(ai_sdk, {"type": kind})
    assert list_warnings(caplog) == []


async def test_no_type_of_ag_ui_is_foreign(caplog):
    client = (MODULES / "@ag-ui/client/dist/index.mjs").read_text()
    older = set(re.findall(r"\bTHINKING_(?:TEXT_MESSAGE_)?(?:START|CONTENT|END)\b", client))
    assert len(older) == 5
    types = {kind.value for kind in EventType} | older
    with pytest.raises(RunFailed):
        await play(ag_ui, *({"type": kind} for kind in [*types - {"RUN_ERROR"}, "RUN_ERROR"]))
    assert list_warnings(caplog) == []


async def test_an_openai_chunk_with_only_usage_is_not_foreign(caplog):
    await play(openai, {"choices": [], "usage": {}}, ChatCompletionChunk.construct(choices=None))
    assert list_warnings(caplog) == []


@each_adapter
async def test_the_chunks_of_model_libraries(adapter, caplog):
    items = [
        AIMessageChunk("High"),
        RawMessageStopEvent(type="message_stop"),
        ResponseTextDeltaEvent.construct(type="response.output_text.delta", delta="High"),
    ]
    chunks = await play(adapter, *items, *items)
    await play(adapter, *items)
    warnings = list_warnings(caplog)
    for item, warning in zip(items, warnings, strict=True):
        assert repr(item.type) in warning
        assert "Yield the model's text as strings" in warning
        assert [chunk.get("type") for chunk in chunks].count(item.type) == 2


@pytest.mark.parametrize(
    ("adapter", "kind"),
    [(ai_sdk, "text"), (ai_sdk, "tool-call"), (ai_sdk, "RAW"), (ag_ui, "TEXT_MESSAGE_DELTA")],
)
async def test_a_similar_type_is_foreign(adapter, kind, caplog):
    await play(adapter, {"type": kind})
    (warning,) = list_warnings(caplog)
    assert repr(kind) in warning


async def test_an_openai_chunk_without_a_type_is_named_by_its_class(caplog):
    await play(openai, {"content": "High"}, {"content": "tide"})
    (warning,) = list_warnings(caplog)
    assert "'dict'" in warning


async def test_old_types_are_forgotten(caplog):
    chunks = [{"type": secrets.token_hex()} for _ in range(300)]
    await play(ai_sdk, *chunks, chunks[-1], chunks[0])
    assert len(list_warnings(caplog)) == 301
