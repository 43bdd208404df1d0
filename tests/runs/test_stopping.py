"""Stops that precede their run, and discarded runs."""

import asyncio
import json

import pytest
from starlette.requests import Request

from tests.runs.support import first_event, node, read, script
from tidegate import Gateway
from tidegate.integrations import ag_ui, ai_sdk
from tidegate.runs import Runs


def record(calls):
    async def on_end(status, output):
        calls.append((status, output))

    return on_end


@pytest.mark.slow
async def test_an_early_stop_ends_only_its_own_run_once(nodes, key):
    (a, b), calls = nodes, []
    assert not await b.stop(key, user=1, request_id="second")
    assert await a.get(key, user=1) is None
    for user, name, status in [
        (2, "second", "finished"),
        (1, "first", "finished"),
        (1, "second", "stopped"),
        (1, "second", "finished"),
    ]:
        run = await a.start(key, script("x"), user=user, request_ids=[name], on_end=record(calls))
        assert await run.wait() == status
    assert calls[2] == ("stopped", [])


@pytest.mark.slow
async def test_a_stop_during_the_start_is_not_lost(nodes, key):
    a, b = nodes
    for name in "abc":
        run, _ = await asyncio.gather(
            a.start(key, script(600.0), user=1, request_ids=[name]),
            b.stop(key, user=1, request_id=name),
        )
        assert await read(run) == ([], "stopped")


async def test_a_stop_without_an_id_waits_briefly_for_a_first_run(monkeypatch):
    async with node() as runs:
        await runs.stop("k", user=1)
        assert await (await runs.start("k", script("x"), user=1)).wait() == "stopped"
        await runs.stop("k", user=1)  # late
        assert await (await runs.start("k", script("x"), user=1)).wait() == "finished"
        monkeypatch.setattr("tidegate.runs.runs._UNNAMED_STOP_SECONDS", 0)
        await runs.stop("other", user=1)
        assert await (await runs.start("other", script("x"), user=1)).wait() == "finished"


async def ask(runs, question, *, gone=False, **options):
    """Post a question as useChat does, and return the status of its answer."""
    body = json.dumps({"messages": [{"id": question, "role": "user"}]}).encode()
    messages = asyncio.Queue()
    messages.put_nowait({"type": "http.request", "body": body})
    if gone:
        messages.put_nowait({"type": "http.disconnect"})
    request = Request({"type": "http", "headers": [], "query_string": b""}, messages.get)
    await ai_sdk.stream(runs, request, "chat", script("x"), user=1, **options)
    return await (await runs.get("chat", user=1)).wait()


async def test_ai_sdk_stop_names_a_question_or_an_answer_in_advance():
    async with node() as runs:
        await ai_sdk.stop(runs, "chat", user=1, message_id="q2")
        assert await ask(runs, "q1") == "finished"
        assert await ask(runs, "q2") == "stopped"
        await ai_sdk.stop(runs, "chat", user=1, message_id="a3")
        assert await ask(runs, "q3", message_id="a3") == "stopped"


@pytest.mark.parametrize("message_id", [None, "q1"])
async def test_ai_sdk_tells_an_early_stop_from_a_late_one(message_id):
    async with node() as runs:
        assert await ask(runs, "q1") == "finished"
        await ai_sdk.stop(runs, "chat", user=1, message_id=message_id)
        assert await ask(runs, "q1") == "finished"
        assert await ask(runs, "q1", gone=True) == "finished"  # a reload
        await ai_sdk.stop(runs, "chat", user=1, message_id=message_id)
        assert await ask(runs, "q1", gone=True) == "stopped"


async def test_ag_ui_stop_precedes_its_run():
    async with node() as runs:
        await ag_ui.stop(runs, "t", "r", user=1)
        body = {"threadId": "t", "runId": "r", "messages": []}
        assert await (await ag_ui.start(runs, body, script("x"), user=1)).wait() == "stopped"


@pytest.mark.slow
@pytest.mark.parametrize("where", [0, 1])
async def test_discard_stops_a_run_without_saving_it(nodes, key, where):
    calls, closed = [], asyncio.Event()
    source = script("secret", 600.0, closed=closed)
    run = await nodes[0].start(key, source, user=1, on_end=record(calls))
    reading = asyncio.create_task(read(run))
    await first_event(run)
    await nodes[where].discard(key, user=1)
    assert await run.wait() == "stopped"
    assert (await reading)[1] is not None
    assert closed.is_set()
    assert calls == []
    assert await nodes[1].get(key, user=1) is None
    assert (await read(run))[0] == []
    again = await nodes[0].start(key, script("new"), user=1, replace=False)
    assert await read(again) == (["new"], None)


async def test_discard_removes_only_the_users_finished_run():
    async with node() as runs:
        await runs.discard("k", user=1)
        for user in 1, 2:
            await (await runs.start("k", script("x"), user=user)).wait()
        for _ in range(2):
            await runs.discard("k", user=1)
        assert await runs.get("k", user=1) is None
        assert await read(await runs.get("k", user=2)) == (["x"], None)


async def test_a_producer_that_writes_during_a_discard_saves_and_leaves_nothing(monkeypatch):
    async with Gateway() as gateway, Runs(gateway) as a, Runs(gateway) as b:
        calls, proceed, broker = [], asyncio.Event(), gateway.node.broker

        async def answer():
            yield "first"
            await proceed.wait()
            yield "secret"
            await asyncio.Event().wait()

        async def remove_slowly(channel):
            monkeypatch.undo()
            await broker.remove_history(channel)
            proceed.set()
            assert await run.wait() == "stopped"

        run = await a.start("k", answer(), user=1, on_end=record(calls))
        await first_event(run)
        monkeypatch.setattr(broker, "remove_history", remove_slowly)
        await b.discard("k", user=1)
        assert (calls, await read(run)) == ([], ([], "stopped"))
