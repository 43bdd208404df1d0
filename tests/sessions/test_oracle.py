"""Random histories of one session name, compared with a plain list of the accepted events."""

import asyncio
import itertools
import random
import threading

import pytest

from tidegate.sessions import Sessions

NAME = "job"
STEPS = 60
MAX_QUEUED = 32  # above what the loop publishes in one turn, and below a thread's burst


class Model:
    """What one session must deliver."""

    def __init__(self, session):
        self.channel = session.channel
        self.accepted = []  # (type, data)
        self.is_closed = False
        self.closing_runs = []

    def accept(self, event_type, data):
        if not self.is_closed:
            self.accepted.append((event_type, data))

    def close(self, reason):
        self.accept("session_closed", {"sessionId": NAME, "reason": reason})
        self.is_closed = True


class ScriptedRun:
    """A run that obeys the commands in its queue."""

    def __init__(self, history, close):
        self.history = history
        self.commands = asyncio.Queue()
        self.outcome = None
        self.run = history.sessions.start(NAME, self.generate(), close=close)
        self.model = history.get_model()
        if close:
            self.model.closing_runs.append(self)
        self.run.task.add_done_callback(self.note_end)

    async def generate(self):
        while (command := await self.commands.get()) != "end":
            if self.history.random.random() < 0.5:
                self.history.burst(self.model)
            if command == "fail":
                self.model.accept("run_failed", {"error": "ValueError"})
                raise ValueError
            number = next(self.history.numbers)
            self.model.accept("token", number)
            yield "token", number

    def note_end(self, task):
        if task.cancelled():
            self.outcome = "cancelled"
        else:
            self.outcome = "failed" if self.run.error else "completed"
        closing_runs = self.model.closing_runs
        if closing_runs and all(run.outcome for run in closing_runs):
            self.model.close(closing_runs[-1].outcome)


class Reader:
    """Checks each frame. A fast reader never pauses, so it must never be evicted."""

    def __init__(self, model, kind, cursor):
        self.model = model
        self.kind = kind
        self.position = model.channel.last_event_id if cursor is None else cursor
        self.is_evicted = False
        self.subscription = model.channel.subscribe(last_event_id=cursor)
        self.task = asyncio.create_task(self.read())

    async def read(self):
        channel = self.model.channel
        while (frame := await anext(self.subscription, None)) is not None:
            self.check(frame)
            if self.kind != "fast":
                await asyncio.sleep(0)
            if self.kind == "resuming" and not channel.closed and self.wants_to_resume(frame):
                self.subscription.abort()
                self.subscription = channel.subscribe(last_event_id=self.position)
                self.is_evicted = False
        assert self.model.is_closed or self.is_evicted, "the session closed early"
        if not self.is_evicted:
            assert self.position == channel.start_after + len(self.model.accepted)

    def wants_to_resume(self, frame):
        return self.is_evicted or (frame.id is not None and frame.id % 50 == 0)

    def check(self, frame):
        if frame.type == "client_evicted":
            assert self.kind != "fast", "a healthy reader was evicted"
            self.is_evicted = True
        elif frame.type == "state_resync_required":
            assert frame.data["reason"] == "ring_evicted"
            self.position = frame.data["earliestAvailableId"] - 1
        elif frame.id is not None:
            assert frame.id == self.position + 1
            index = self.position - self.model.channel.start_after
            assert [(frame.type, frame.data)] == self.model.accepted[index : index + 1]
            self.position = frame.id


class History:
    def __init__(self, seed, has_threads):
        self.random = random.Random(seed)
        self.has_threads = has_threads
        ring_size = self.random.choice([0, 10, 100, 8000])
        self.sessions = Sessions(ring_size=ring_size, max_queued=MAX_QUEUED)
        self.numbers = itertools.count()
        self.models = {}  # by session
        self.readers = []
        self.runs = []

    def get_model(self):
        session = self.sessions.create(NAME)
        if session not in self.models:
            self.models[session] = Model(session)
            self.readers.append(Reader(self.models[session], "fast", None))
        return self.models[session]

    def publish(self, model):
        number = next(self.numbers)
        assert (model.channel.publish("note", number) is None) == model.is_closed
        model.accept("note", number)

    def burst(self, model):
        def publish_rows(count):
            for number in itertools.islice(self.numbers, count):
                model.channel.publish_threadsafe("row", number)
                model.accept("row", number)

        if self.has_threads:
            count = self.random.choice([1, 3, 64, 65, 300])
            thread = threading.Thread(target=publish_rows, args=[count])
            thread.start()
            thread.join()

    def add_reader(self, model):
        channel = model.channel
        if not model.is_closed:
            kind = self.random.choice(["fast", "slow", "resuming"])
            earlier = self.random.randint(channel.start_after, channel.last_event_id)
            self.readers.append(Reader(model, kind, self.random.choice([None, earlier])))

    async def outpace_reader(self, model):
        """Publish steadily, and faster than a new reader reads. It must be evicted at its limit."""
        channel = model.channel
        self.publish(model)  # so that no earlier burst is waiting
        start = channel.last_event_id
        publish = channel.publish_threadsafe if self.has_threads else channel.publish
        events_per_read = self.random.randint(2, 6)
        async with channel.subscribe() as reader:
            while not model.is_closed and not reader.evicted:
                lag = channel.last_event_id - start - reader.statistics().delivered
                assert lag <= MAX_QUEUED + 1, "a slow reader was not evicted"
                number = next(self.numbers)
                publish("reading", number)
                model.accept("reading", number)
                await asyncio.sleep(0)
                if number % events_per_read == 0:
                    reader.take(1)

    def start_run(self, _):
        self.runs.append(ScriptedRun(self, close=self.random.random() < 0.7))

    def command_run(self, _):
        if active := [run for run in self.runs if not run.outcome]:
            scripted = self.random.choice(active)
            command = self.random.choice(["yield", "yield", "end", "fail", "cancel"])
            if command == "cancel":
                scripted.run.cancel()
            else:
                scripted.commands.put_nowait(command)

    async def let_runs_obey(self):
        """Wait until no run has a command left, which could cause a burst."""
        for run in self.runs:
            while not run.outcome and not run.commands.empty():  # noqa: ASYNC110
                await asyncio.sleep(0)

    def close(self, model):
        model.channel.close()
        model.is_closed = True

    def delete(self, model):
        self.sessions.delete(NAME)
        model.close("deleted")

    async def play(self):
        weights = {
            self.publish: 6,
            self.burst: 6,
            self.add_reader: 4,
            self.start_run: 6,
            self.command_run: 16,
            self.close: 1,
            self.delete: 1,
        }
        async with self.sessions:
            steps = self.random.choices(list(weights), list(weights.values()), k=STEPS)
            steady_index = self.random.randrange(STEPS)
            for index, step in enumerate(steps):
                if index == steady_index:
                    await self.let_runs_obey()
                    await self.outpace_reader(self.get_model())
                step(self.get_model())
                for _ in range(self.random.choice([0, 0, 1, 3])):
                    await asyncio.sleep(0)
        for model in self.models.values():
            model.close("shutdown")
        async with asyncio.timeout(60):
            await asyncio.gather(*(reader.task for reader in self.readers))


@pytest.mark.parametrize("has_threads", [True, False])
@pytest.mark.parametrize("seeds", [15, pytest.param(2000, marks=pytest.mark.long)])
async def test_readers_get_every_accepted_event_in_order(seeds, has_threads, caplog):
    caplog.set_level("CRITICAL", "tidegate.sessions")
    for seed in range(seeds):
        try:
            await History(seed, has_threads).play()
        except AssertionError as error:
            error.add_note(f"seed {seed}")
            raise
