import asyncio
import threading

import pytest

from tests.support.servers import eventually
from tidegate.errors import BrokerUnavailable
from tidegate.gateway.brokers.sqlite.thread import Job, JobThread
from tidegate.gateway.publish.publishing import TURN_BYTES, TURN_EVENTS


class Bench:
    """A context that records its calls."""

    def __init__(self, *, problem=None):
        self.problem = problem
        self.happened = []
        self.pause = 60.0

    def open(self):
        self.happened.append("open")
        if self.problem:
            raise self.problem

    def do(self, jobs):
        self.happened.append(len(jobs))
        return [self.run_job(job) for job in jobs]

    def run_job(self, job):
        try:
            return job.work()
        except LookupError as error:
            return error

    def idle(self):
        return self.pause

    def close(self):
        self.happened.append("close")


@pytest.fixture
async def bench():
    return Bench()


@pytest.fixture
async def thread(bench):
    made = JobThread(bench, name="test", max_items=5, max_bytes=100)
    await made.start()
    yield made
    await made.stop()


class Gate:
    def __init__(self, thread):
        self.entered = threading.Event()
        self.release = threading.Event()
        assert thread.submit(Job(self.wait))

    def wait(self):
        self.entered.set()
        assert self.release.wait(30)


async def test_work_runs_in_thread_finish_in_loop(thread):
    where = []

    def work():
        where.append(threading.current_thread().name)
        return 1

    def finish(outcome):
        where.append(asyncio.get_running_loop())
        return outcome + 1

    assert await thread.do(Job(work, finish=finish)) == 2
    assert where == ["test", asyncio.get_running_loop()]


async def test_job_exception_reaches_the_caller(thread):
    def work():
        raise LookupError("gone")

    with pytest.raises(LookupError, match="gone"):
        await thread.do(Job(work))
    assert thread.submit(Job(work))
    assert await thread.do(Job(lambda: 1)) == 1


async def test_failure_uses_the_fail_callback(thread):
    def work():
        return JobThread.failure("broken", certain=True)

    assert await thread.do(Job(work, fail=lambda *told: told)) == ("broken", True)
    with pytest.raises(BrokerUnavailable, match="broken"):
        await thread.do(Job(work))


async def test_thread_survives_a_worker_crash(thread, bench, caplog):
    def work():
        raise RuntimeError("a bug")

    told = await thread.do(Job(work, fail=lambda *told: told))
    assert told == ("the broker has failed", False)
    assert "a bug" in caplog.text
    assert await thread.do(Job(lambda: 1)) == 1


async def test_thread_survives_a_cleanup_failure(thread, bench, caplog):
    def idle():
        raise RuntimeError("a bug")

    bench.idle = idle
    assert await thread.do(Job(lambda: 1)) == 1
    assert await thread.do(Job(lambda: 1)) == 1
    assert "cleanup failed" in caplog.text


async def test_the_queue_is_bounded_in_items_and_bytes(thread):
    gate = Gate(thread)
    assert thread.submit(Job(int, items=3))
    assert not thread.submit(Job(int, items=2))
    assert thread.submit(Job(int, size=100))
    assert not thread.submit(Job(int))
    with pytest.raises(BrokerUnavailable, match="queue is full"):
        await thread.do(Job(int))
    gate.release.set()
    await eventually(lambda: thread.submit(Job(int, items=1000, size=1000)))


class Turns:
    """Counts the results that are delivered in each iteration of the event loop."""

    def __init__(self):
        self.counts = [0]
        self.order = []
        self.running = True
        self._turn()

    def _turn(self):
        self.counts.append(0)
        if self.running:
            asyncio.get_running_loop().call_soon(self._turn)

    def note(self, what):
        self.order.append(what)
        self.counts[-1] += 1


@pytest.fixture
async def turns():
    turns = Turns()
    yield turns
    turns.running = False


@pytest.fixture
async def wide(bench):
    made = JobThread(bench, name="test")
    await made.start()
    yield made
    await made.stop()


def batch(turns, name, sizes, **options):
    """A job of several items that are delivered one by one."""
    return Job(
        lambda: name,
        deliver=lambda outcome, number: turns.note((outcome, number)),
        sizes=sizes,
        items=len(sizes),
        size=sum(sizes),
        **options,
    )


@pytest.mark.parametrize(("jobs", "items"), [(500, 1), (60, 10), (20, 30), (12, 50), (3, 300)])
async def test_results_per_loop_iteration_are_bounded(wide, turns, jobs, items):
    gate = Gate(wide)
    finished = []
    for name in range(jobs):
        job = batch(turns, name, [10] * items, finish=finished.append)
        assert wide.submit(job)
    gate.release.set()
    await eventually(lambda: len(finished) == jobs)
    assert finished == list(range(jobs))
    assert turns.order == [(name, number) for name in range(jobs) for number in range(items)]
    # A turn of the loop ends somewhere within a turn as it is counted here.
    assert max(turns.counts) <= 2 * TURN_EVENTS


async def test_separate_handoffs_share_an_iteration_budget(wide, turns):
    given = []
    for number in range(6):
        job = Job(lambda: None, finish=lambda _, number=number: turns.note(number), items=30)
        given.append((job, None))
    # As the thread does it, twice and more within one turn of the loop, the queue empty between.
    for outcome in given:
        wide._take_outcomes([outcome])
    assert turns.order == [0, 1]
    await eventually(lambda: turns.order == list(range(6)))
    assert max(turns.counts) <= 2


async def test_byte_budget_always_admits_first_event(wide, turns):
    sizes = [10 * TURN_BYTES, 10 * TURN_BYTES, TURN_BYTES // 2, TURN_BYTES // 2, 1]
    wide._take_outcomes([(batch(turns, "a", sizes), "a")])
    assert turns.order == [("a", 0)]
    await eventually(lambda: len(turns.order) == 5)
    assert max(turns.counts) <= 3


async def test_batch_finishes_after_all_deliveries(wide, turns):
    count = 3 * TURN_EVENTS
    assert await wide.do(batch(turns, "a", [1] * count, finish=lambda _: len(turns.order))) == count
    assert turns.order == [("a", number) for number in range(count)]


async def test_failed_delivery_raises_and_others_continue(wide, caplog):
    delivered = []

    def deliver(_, number):
        if number == 1:
            raise LookupError("the second")
        delivered.append(number)

    with pytest.raises(LookupError, match="the second"):
        await wide.do(Job(int, deliver=deliver, sizes=[1, 1, 1], items=3))
    assert delivered == [0, 2]
    assert "delivering an event failed" in caplog.text
    assert await wide.do(Job(lambda: 1)) == 1


async def test_failed_job_delivers_nothing(wide, turns):
    def work():
        raise LookupError("gone")

    def failed():
        return JobThread.failure("broken", certain=True)

    options = {"deliver": lambda *_: turns.note("delivered"), "sizes": [1]}
    with pytest.raises(LookupError):
        await wide.do(Job(work, **options))
    with pytest.raises(BrokerUnavailable):
        await wide.do(Job(failed, **options))
    assert turns.order == []


async def test_stop_waits_for_pending_deliveries(wide, turns):
    finished = []
    assert wide.submit(batch(turns, "a", [1] * 5 * TURN_EVENTS, finish=finished.append))
    await wide.stop()
    assert finished == ["a"]


async def test_callbacks_are_ordered_with_results(thread):
    happened = []

    def work():
        thread.call(lambda: happened.append("called"))

    await thread.do(Job(work, finish=lambda _: happened.append("finished")))
    assert happened == ["called", "finished"]


async def test_stop_finishes_accepted_jobs_only(thread, bench):
    gate = Gate(thread)
    finished = []
    assert thread.submit(Job(lambda: 1, finish=finished.append))
    stopping = asyncio.ensure_future(thread.stop())
    await asyncio.sleep(0)
    assert not thread.submit(Job(int))
    with pytest.raises(BrokerUnavailable, match="has stopped"):
        await thread.do(Job(int))
    assert finished == []
    gate.release.set()
    await stopping
    assert finished == [1]
    assert bench.happened[-1] == "close"
    await thread.stop()


async def test_stop_timeout_fails_waiting_jobs(thread, caplog):
    gate = Gate(thread)
    waiting = asyncio.ensure_future(thread.do(Job(int, fail=lambda *told: told)))
    await asyncio.sleep(0)
    await thread.stop(0.05)
    assert await waiting == ("the broker has stopped before this was done", False)
    assert "has not ended" in caplog.text
    gate.release.set()
    await thread.stop()


async def test_failed_open_closes_worker_and_raises():
    bench = Bench(problem=LookupError("no bench"))
    thread = JobThread(bench, name="test")
    with pytest.raises(LookupError, match="no bench"):
        await thread.start()
    assert bench.happened == ["open", "close"]
    await thread.stop()


async def test_stop_before_start_is_allowed():
    await JobThread(Bench(), name="test").stop()


def test_thread_closes_cleanly_after_loop_ends():
    bench = Bench()

    async def main():
        thread = JobThread(bench, name="test")
        await thread.start()
        gate = Gate(thread)
        return thread, gate

    thread, gate = asyncio.run(main())
    gate.release.set()
    thread._queue.put(None)
    thread._thread.join(20)
    assert not thread._thread.is_alive()
    assert bench.happened[-1] == "close"
