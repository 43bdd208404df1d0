"""Random histories of a durable handler, checked against a model that never reads the job table.

Keys fail and hang, two workers come and go or lose their leases, an operator requeues events and
hands over a predecessor's jobs, and the workers' budgets are tiny. Each key must stay in order, and
every job must run without a further publish.
"""

import asyncio
import random
from contextlib import AsyncExitStack
from dataclasses import dataclass, field

import pytest

from tests.events.outbox.durable import make_bus
from tests.events.outbox.support import MARIADB, item, sql, until_status
from tests.events.transports.durable.support import until
from tidegate.events import Permanent, Retry

HANDLERS = "tidegate.events.outbox.handlers"
KEYS = [None, *"abcdefg"]
KINDS = ["sqlite", "postgresql", "mariadb"]
STEPS = 25
HOUR = 3600


class Outage(Exception):
    """Its argument is the delay of the retry."""


class ChosenDelay(Retry):
    def delay(self, error, attempt, random):
        return error.__cause__.args[0] if isinstance(error.__cause__, Outage) else None


@dataclass
class Event:
    key: str | None
    after: list[Event] = field(repr=False)  # they must have ended before it starts
    delays: list[float] = field(default_factory=list)  # one for each call that is still to fail
    is_slow: bool = False
    dies: bool = False
    is_withheld: bool = False  # until the hand-over
    has_ended: bool = False
    was_postponed: bool = False  # for an hour


class Model:
    """What was published, and which calls that allows. `faults` has the other calls."""

    def __init__(self, rng, *, allows_repeats):
        self.rng = rng
        self.allows_repeats = allows_repeats
        self.events = {}  # by number
        self.latest = {key: [] for key in KEYS}  # what a key's next event has to follow
        self.dead = set()
        self.running = []  # keys
        self.faults = []
        self.gate = asyncio.Event()  # slow calls wait for it

    def add(self, number, key, **behavior):
        event = self.events[number] = Event(key, self.latest[key], **behavior)
        if key is not None:
            self.latest[key] = [event]

    def add_random(self, key):
        number = len(self.events)
        delays = self.rng.choice([[]] * 8 + [[0], [0.02, 0.05], [HOUR], [0, HOUR]])
        # After a repeat, the number of dead letters would be unknown.
        dies = self.rng.random() < 0.08 and not self.allows_repeats
        self.add(number, key, delays=list(delays), is_slow=self.rng.random() < 0.05, dies=dies)
        return number

    def list_waiting(self):
        return {number: event for number, event in self.events.items() if not event.has_ended}

    def list_runnable(self):
        """Return the waiting events that no long retry holds back, except the predecessor's."""
        waiting = [event for event in self.list_waiting().values() if not event.is_withheld]
        stopped = {event.key for event in waiting if event.was_postponed} - {None}
        return [event for event in waiting if not event.was_postponed and event.key not in stopped]

    async def handle(self, number):
        event = self.events[number]
        if not all(earlier.has_ended for earlier in event.after):
            self.faults.append(f"{number} overtook an event of key {event.key}")
        is_overlap = event.key is not None and event.key in self.running
        if (event.has_ended or is_overlap) and not self.allows_repeats:
            self.faults.append(f"{number} was repeated, or ran beside key {event.key}")
        self.running.append(event.key)
        try:
            await (self.gate.wait() if event.is_slow else asyncio.sleep(0))
        finally:
            self.running.remove(event.key)
        if event.delays:
            event.was_postponed |= event.delays[0] == HOUR
            raise Outage(event.delays.pop(0))
        event.has_ended = True
        if event.dies:
            self.dead.add(number)
            raise Permanent("the event is invalid")


class History:
    """Takes random steps on real buses, and tells the model of them."""

    def __init__(self, url, rng, model):
        self.url = url
        self.rng = rng
        self.model = model
        self.operator = make_bus(url, relay=False)
        self.workers = []
        self.options = {"concurrency": rng.choice([1, 3, 8]), "deduplicate": rng.random() < 0.3}
        self.inherited = {}  # the predecessor's last event of each key, until the hand-over

    def build_worker(self, name):
        # The lease outlasts any pause of a busy machine.
        bus = make_bus(self.url, min_lease=60)
        retry = ChosenDelay(attempts=9)
        bus.subscribe("item", self.model.handle, name=name, retry=retry, **self.options)
        return bus

    async def leave_predecessor(self):
        async with self.build_worker("old"):
            pass
        async with make_bus(self.url) as relay:
            for _ in range(3):
                await self.publish()
            await until_status(relay, pending=0)
        for event in self.model.events.values():
            event.is_withheld = True
        self.inherited = self.model.latest
        self.model.latest = {key: [] for key in KEYS}

    async def hand_over(self):
        if self.inherited:
            admin = self.operator.admin
            ids = {handler.name: handler.id for handler in (await admin.status()).handlers}
            await until(lambda: admin.forget(ids["old"], successor=ids["new"]))
            for key, events in self.inherited.items():
                self.model.latest[key] = self.model.latest[key] + events
            for event in self.model.events.values():
                event.is_withheld = False
            self.inherited = {}

    async def publish(self):
        key = self.rng.choice(KEYS)
        numbers = [self.model.add_random(key) for _ in range(self.rng.choice([1, 2, 5, 12]))]
        await self.operator.publish_batch(map(item, numbers), key=key)

    async def start_worker(self):
        self.workers.append(self.build_worker("new"))
        await self.workers[-1].start()

    async def change_workers(self):
        if len(self.workers) == 1:
            await self.start_worker()
        else:
            self.model.gate.set()
            await self.workers.pop(self.rng.randrange(2)).stop(60)
            self.model.gate.clear()

    async def stop_workers(self):
        self.model.gate.set()
        await asyncio.gather(*(worker.stop(60) for worker in self.workers))

    async def end_leases(self):
        """The workers take over each other's slots, while their calls continue."""
        await sql(self.url, "DELETE FROM tidegate_outbox_relay")

    async def release_slow_calls(self):
        self.model.gate.set()
        self.model.gate.clear()

    async def catch_up(self):
        """Wait, without waking any worker, until only long retries and their keys are left."""
        self.model.gate.set()
        await until(lambda: not self.model.list_runnable(), 60)
        self.model.gate.clear()

    async def retry_now(self):
        await self.operator.admin.requeue(status="failed")

    async def requeue(self):
        """Requeue the stored dead letters. Each becomes the newest event of its key."""
        letters = await self.operator.dlq.list(limit=1000)
        for letter in letters:
            number = (await self.operator.dlq.show(letter.id))["event"]["data"]
            self.model.dead.remove(number)
            self.model.add(number, letter.key)
        await self.operator.dlq.requeue([letter.id for letter in letters])

    async def take_steps(self):
        steps = [self.publish] * 8 + [self.change_workers] * 2
        steps += [self.release_slow_calls, self.retry_now, self.requeue, self.hand_over]
        steps.append(self.catch_up)
        if self.model.allows_repeats:
            steps.append(self.end_leases)
        for _ in range(STEPS):
            await self.rng.choice(steps)()
            await asyncio.sleep(self.rng.choice([0, 0.01, 0.05]))

    async def finish(self):
        """End the outages. This wakes no worker, unless a retry is an hour away."""
        await self.hand_over()
        await self.catch_up()
        for event in self.model.events.values():
            event.delays = [delay for delay in event.delays if delay != HOUR]
        self.model.gate.set()

        async def has_finished():
            jobs = await self.operator.admin.records("queued", limit=1000)
            if any(job.due_at and (job.due_at - job.created_at).seconds >= HOUR for job in jobs):
                await self.retry_now()
            return self.model.faults or not (jobs or self.model.list_waiting())

        try:
            await until(has_finished, 60)
        finally:
            assert self.model.faults == []
            assert self.model.list_waiting() == {}


def shrink_budgets(monkeypatch, rng, model):
    monkeypatch.setattr("tidegate.events.outbox.relay.relay._TARGET_INTERVAL", 0.3)
    monkeypatch.setattr(f"{HANDLERS}.worker._WINDOW", rng.choice([4, 16, 128]))
    monkeypatch.setattr(f"{HANDLERS}.worker._WINDOW_BYTES", rng.choice([2000, 1_000_000]))
    for module in "jobs", "statements":
        monkeypatch.setattr(f"{HANDLERS}.{module}.HEAD_ROWS", 4)
    monkeypatch.setattr(f"{HANDLERS}.long_queue._MIN_JOBS", rng.choice([0, 10]))
    monkeypatch.setattr(f"{HANDLERS}.long_queue._PAGE", rng.choice([3, 20]))
    monkeypatch.setattr(f"{HANDLERS}.long_queue._MAX_BYTES", rng.choice([2000, 10**6, 10**6]))
    # A cursor's expiry would hide a missed job. Only a worker that lost its lease may need it.
    lifetime = 0.3 if model.allows_repeats else HOUR
    monkeypatch.setattr(f"{HANDLERS}.long_queue._MIN_LIFETIME", lifetime)


def list_cases():
    """Return 300 seeds, spread over the databases. All but the first few are `long`."""
    cases = []
    for seed in range(300):
        kind = KINDS[seed % len(KINDS)]
        marks = MARIADB.marks if kind == "mariadb" else ()
        cases.append(pytest.param(kind, seed, marks=marks if seed < 3 else pytest.mark.long))
    return cases


@pytest.mark.parametrize(("database_url", "seed"), list_cases(), indirect=["database_url"])
async def test_every_job_runs_in_the_order_of_its_key(url, seed, monkeypatch):
    rng = random.Random(seed)
    model = Model(rng, allows_repeats=seed % 4 == 1)
    shrink_budgets(monkeypatch, rng, model)
    history = History(url, rng, model)
    async with history.operator, AsyncExitStack() as stack:
        stack.push_async_callback(history.stop_workers)
        await history.leave_predecessor()
        await history.start_worker()
        await history.take_steps()
        await history.finish()
        await until_status(history.operator, backlog=0, dead=len(model.dead))
    assert model.faults == []
