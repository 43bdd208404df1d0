"""A run's outcome, as `on_end`, `wait`, lookups and readers see it."""

import asyncio

import pytest

from tests.runs.support import Save, first_event, node, read, script
from tests.support.servers import eventually
from tidegate import Gateway
from tidegate.errors import BrokerUnavailable
from tidegate.gateway.brokers.base import PublishError
from tidegate.gateway.brokers.memory import MemoryBroker
from tidegate.gateway.brokers.urls import broker_from_url
from tidegate.runs import RunFailed, Runs


@pytest.mark.slow
async def test_a_run_is_unsaved_and_its_streams_stay_open_during_on_end(nodes, key):
    a, b = nodes
    save = Save(blocked=True)
    await a.start(key, script("a", ("step", 1)), user=1, on_end=save)
    await save.started.wait()
    run = await b.get(key, user=1)
    reading = asyncio.create_task(read(run))
    assert (run.status, run.unsaved, await run.stop()) == ("finished", True, False)
    await asyncio.wait([reading], timeout=0.1)
    assert not reading.done()
    save.released.set()
    assert await reading == (["a", 1], None)
    assert save.saved == [("finished", ["a", ("step", 1)])]
    assert not await run.stop()
    run = await b.get(key, user=1)
    assert (run.status, run.unsaved, await run.wait()) == ("finished", False, "finished")


@pytest.mark.parametrize("cause", ["stop", "replace"])
async def test_on_end_receives_output_after_remote_stop(nodes, key, cause):
    a, b = nodes
    save, ended = Save(), asyncio.Event()

    async def answer():
        yield "stored"
        await ended.wait()
        yield "too late"

    run = await a.start(key, answer(), user=1, on_end=save)
    await first_event(run)
    remote = await b.get(key, user=1)
    await (remote.stop() if cause == "stop" else b.start(key, script(), user=1))
    ended.set()
    assert await remote.wait() == await run.wait() == run.status == "stopped"
    assert save.saved == [("stopped", ["stored"])]


async def test_on_end_survives_a_stop_a_replacement_and_shutdown():
    first, second, unused = Save(blocked=True), Save(blocked=True), Save()
    async with node() as runs:
        run = await runs.start("k", script("a"), user=1, on_end=first)
        await first.started.wait()
        await run.stop()
        await first_event(await runs.start("k", script("b", 600.0), user=1, on_end=second))
        await runs.start("k", script(), user=1, replace=False, on_end=unused)
        for save in first, second:
            asyncio.get_running_loop().call_later(0.1, save.released.set)
    assert first.saved + second.saved == [("finished", ["a"]), ("failed", ["b"])]
    assert (first.calls, second.calls, unused.calls) == (1, 1, 0)


@pytest.mark.parametrize("step", [ValueError(), asyncio.CancelledError(), 600.0])
async def test_a_failed_on_end_leaves_the_run_unsaved(step, caplog):
    async with node(on_end_timeout=0.05) as runs:
        run = await runs.start("k", script("a"), user=1, on_end=lambda *_: anext(script(step)))
        assert await read(run) == (["a"], None)
        run = await runs.get("k", user=1)
    assert (run.status, run.unsaved) == ("finished", True)
    assert "on_end of" in caplog.text


async def test_on_end_is_called_if_the_broker_stays_unavailable():
    class Failing(MemoryBroker):
        async def publish(self, batch):
            if (batch[0].version or 0) < 2:
                return await super().publish(batch[:1]) + await self.fail(batch[1:])
            return await self.fail(batch)

        async def fail(self, batch):
            return [PublishError(channel="", code="broker_unavailable", error="")] * len(batch)

    save = Save()
    async with node(Failing(), producer_timeout=0.3) as runs:
        run = await runs.start("k", script("a", "b"), user=1, on_end=save)
        assert await run.wait() == "failed"
    assert [status for status, _ in save.saved] == ["failed"]


class Forgetful(MemoryBroker):
    """Omits the records with the `lost` version from history."""

    lost = -1

    async def history(self, channel, **options):
        page = await super().history(channel, **options)
        kept = [
            publication for publication in page.publications if publication.version != self.lost
        ]
        return type(page)(publications=kept, head=page.head, complete=page.complete)


@pytest.mark.parametrize("lost", [0, 1, 2])
@pytest.mark.parametrize("during", [True, False])
async def test_a_run_that_lost_a_record_has_failed(lost, during):
    store, save = Forgetful(), Save()
    async with node(store) as runs:
        store.lost = lost if during else -1
        run = await runs.start("k", script("a", "b"), user=1, on_end=save)
        assert await run.wait() == save.saved[0][0] == ("failed" if during else "finished")
        store.lost = lost
        assert (await runs.get("k", user=1)).status == "failed"


async def test_a_run_whose_history_is_removed_stops_generating(broker, key):
    store, save, removed = broker_from_url(broker), Save(), asyncio.Event()

    async def answer():
        yield "a"
        await removed.wait()
        yield "b"
        await asyncio.sleep(600)

    async with node(store) as runs:
        run = await runs.start(key, answer(), user=1, on_end=save)
        await store.remove_history((await first_event(run)).channel)
        removed.set()
        assert await run.wait() == save.saved[0][0] == "failed"
        assert (await runs.get(key, user=1)).status == "failed"
        assert (await read(run))[1] == "history_lost"


async def test_looking_up_a_missing_run_creates_no_channel(broker, key):
    store, asked = broker_from_url(broker), []
    has_channel = store.has_channel
    store.has_channel = lambda name: asked.append(name) or has_channel(name)
    async with node(store) as runs:
        assert await runs.get(key, user=1) is None
        assert not await has_channel(asked[0])
        await store.history(asked[0])
        assert await has_channel(asked[0])


async def test_a_broker_does_not_need_has_channel():
    class Minimal(MemoryBroker):
        has_channel = None

    async with node(Minimal()) as runs:
        assert await runs.get("k", user=1) is None
        await runs.start("k", script(), user=1)
        assert await runs.get("k", user=1)


@pytest.mark.parametrize("error", [asyncio.CancelledError, BrokerUnavailable])
async def test_an_interrupted_start_can_be_retried_with_the_same_key(error):
    class Interrupted(MemoryBroker):
        calls = 0

        async def publish(self, batch):
            results = await super().publish(batch)
            self.calls += 1
            if self.calls == 2:
                raise error("after the run became visible")
            return results

    store = Interrupted()
    async with Gateway(store) as gateway, Runs(gateway) as runs:
        with pytest.raises(error):
            await runs.start("k", script(1), user=1, replace=False)
        await eventually(lambda: store.calls == 3)
        assert await read(await runs.start("k", script(2), user=1, replace=False)) == ([2], None)


@pytest.mark.parametrize("stored", [True, False])
async def test_on_end_receives_the_stored_outcome_if_the_last_write_is_never_confirmed(stored):
    class Unconfirmed(MemoryBroker):
        async def publish(self, batch):
            if batch[-1].type != "run_finished":
                return await super().publish(batch)
            if stored:
                await super().publish(batch)
            return [PublishError(channel="", code="broker_unavailable", error="")] * len(batch)

    save, status = Save(), "finished" if stored else "failed"
    async with node(Unconfirmed(), producer_timeout=0.3) as runs:
        run = await runs.start("k", script("a"), user=1, on_end=save)
        assert await run.wait() == (await runs.get("k", user=1)).status == status
    assert save.saved == [(status, ["a"])]


async def test_a_failure_that_cannot_be_encoded_still_ends_the_run():
    async with node() as runs:
        run = await runs.start("k", script("a", RunFailed("model", ValueError())), user=1)
        assert await asyncio.wait_for(read(run), 30) == (["a"], "internal")
