"""A newcomer's mistakes cause a warning or an error that names the fix."""

import asyncio

import httpx
import pytest

from tidegate.sessions import Sessions


async def answer():
    yield "token", "yes"


@pytest.mark.parametrize("is_replaced", [False, True])
@pytest.mark.parametrize("method", ["publish", "publish_threadsafe"])
async def test_a_closed_session_warns_once_about_dropped_events(caplog, method, is_replaced):
    async with Sessions() as sessions:
        await sessions.run("chat", answer(), close=True)
        channel = sessions.get("chat").channel
        if is_replaced:
            await sessions.run("chat", answer(), close=True)
        assert caplog.messages == []
        for _ in range(3):
            getattr(channel, method)("question", "secret")
    (message,) = caplog.messages
    assert "session chat dropped an event" in message
    assert "secret" not in message


@pytest.mark.parametrize("has_finished", [False, True])
@pytest.mark.parametrize("is_deleted", [False, True])
async def test_deletions_and_shutdowns_drop_silently(caplog, is_deleted, has_finished):
    async with Sessions(idle_seconds=None) as sessions:
        run = sessions.start("chat", answer(), close=True)
        session = sessions.get("chat")
        if has_finished:
            await run.wait()
        if is_deleted:
            sessions.delete("chat")
    assert session.publish("question") is None
    assert all("the shutdown cut off" in message for message in caplog.messages)


async def test_a_refused_request_causes_no_warning(caplog):
    async with Sessions(allow_unauthenticated=True) as sessions:
        await sessions.run("chat", answer(), close=True)
        async with httpx.AsyncClient(transport=httpx.ASGITransport(sessions)) as client:
            response = await client.post("http://test/session/chat/events", json={"type": "note"})
    assert response.status_code == 404
    assert "dropped" not in caplog.text


async def test_start_in_a_thread_names_the_fix_and_keeps_the_closed_session():
    async with Sessions() as sessions:
        await sessions.run("chat", answer(), close=True)
        closed = sessions.get("chat")
        with pytest.raises(RuntimeError, match="async def"):
            await asyncio.to_thread(sessions.start, "chat", answer())
        assert sessions.list() == [closed]


async def test_a_channel_that_the_application_closed_drops_silently(caplog):
    async with Sessions() as sessions:
        run = sessions.start("chat", answer(), close=True)
        sessions.get("chat").channel.close()
        run.cancel()
        await asyncio.wait([run.task])
        assert sessions.get("chat").publish("question") is None
    assert caplog.messages == []


@pytest.mark.parametrize(("publishes", "warnings"), [(False, 0), (True, 1)])
async def test_a_task_that_reuses_a_closed_name_is_warned_once(caplog, publishes, warnings):
    async with Sessions() as sessions:
        sessions.create("job").channel.close(keep_history=True)
        for _ in range(3):
            session = sessions.create("job")  # a route that only reads may do this too
            if publishes:
                session.publish("step")
    assert len(caplog.messages) == caplog.text.count("Use a new name") == warnings


async def test_a_threads_event_that_coincides_with_the_close_is_reported(caplog):
    async with Sessions() as sessions:
        await sessions.run("chat", answer(), close=True)
        # The thread has already seen the channel open.
        sessions.get("chat").channel._handoff.put(("row", 1, None, None))
        await asyncio.sleep(0)
    assert "session chat dropped an event" in caplog.text
