"""Records what the seeded simulations do, in one file per simulation and seed.

    PYTHONHASHSEED=0 python -m tests.chaos.transcripts FOLDER SEEDS

A transcript has every byte that a client receives, each refusal, each broker call with its
arguments, each warning and each node's counters, with their simulated times.

Recording replaces the process's clocks. They are default arguments in Tidegate, so this module
imports Tidegate only afterwards, inside its functions.
"""

import asyncio
import gc
import inspect
import logging
import os
import random
import re
import signal
import sys
import time
from multiprocessing import get_context
from pathlib import Path

from tests.chaos.seeds import pin_to_seed

FINISHED = "finished"  # the last line of a complete transcript
CPU_SECONDS_PER_SEED = 15
BROKER_CALLS = (
    "publish",
    "subscribe",
    "unsubscribe",
    "history",
    "heads",
    "remove_history",
    "put_snapshot",
    "get_snapshot",
)
OBJECT_ADDRESS = re.compile(r"<[\w.]+ object at 0x\w+>")

# Each seed runs in its own process, and so starts with an empty list.
transcript = []


def read_clock():
    try:
        return asyncio.get_running_loop().time()
    except RuntimeError:
        return 0.0


def note(*words):
    line = " ".join([f"{read_clock():.6f}", *map(str, words)]).replace("\n", "\\n")
    transcript.append(OBJECT_ADDRESS.sub("...", line))


def make_deterministic():
    """Replace the clocks, the random bytes, and the addresses by which sets order their items."""
    time.monotonic = read_clock
    time.time = lambda: 1_700_000_000 + read_clock()
    os.urandom = random._urandom = random.Random(0).randbytes
    gc.disable()  # otherwise the number of allocations decides when finalizers run

    from tidegate.gateway.node.local import LocalChannel
    from tidegate.runs.reader import Reader

    class Task(asyncio.Task):
        """Unlike its base class, which is written in C, it accepts a new ``__hash__``."""

    asyncio.Task = asyncio.tasks.Task = Task
    for kind in Task, LocalChannel, Reader:
        kind.__hash__ = create_numbering()


def create_numbering():
    """Return a function that numbers objects in the order in which it first receives them."""
    numbers = {}
    objects = []  # keeps them alive, so that no id is used twice

    def get_number(instance):
        if id(instance) not in numbers:
            numbers[id(instance)] = len(objects)
            objects.append(instance)
        return numbers[id(instance)]

    return get_number


def watch(kind, method, describe):
    """Note each call of a method, and the error of a coroutine."""
    original = getattr(kind, method)

    def call(self, *args, **options):
        note(describe(self), method, *map(repr, args), options or "")
        return original(self, *args, **options)

    async def call_async(self, *args, **options):
        try:
            return await call(self, *args, **options)
        except Exception as error:
            note(describe(self), method, "raises", repr(error))
            raise

    setattr(kind, method, call_async if inspect.iscoroutinefunction(original) else call)


class WarningRecorder(logging.Handler):
    def emit(self, record):
        error = record.exc_info[1] if record.exc_info else None
        note(record.levelname, record.getMessage(), repr(error))


def watch_boundaries():
    """Note what passes between a node and its broker, its clients and its log."""
    from tests.stream.driver import Exchange
    from tests.support.faulty_store import FaultyBroker
    from tidegate.gateway.node.node import Node
    from tidegate.gateway.subscription.subscription import Subscription
    from tidegate.testing.watch import StreamWatch

    for method in BROKER_CALLS:
        watch(FaultyBroker, method, lambda broker: f"broker of {broker.name}")
    watch(StreamWatch, "feed", lambda client: client.name)
    get_number = create_numbering()
    watch(Exchange, "send", lambda request: f"request {get_number(request)}")
    watch(Subscription, "joined", lambda stream: f"stream {stream.stream_id}")
    watch(Node, "stop", lambda node: node.statistics())
    logging.getLogger().addHandler(WarningRecorder())


def list_simulations():
    from tests.chaos.every_option import run_runs, run_streams
    from tests.chaos.tiny_budgets import run_crowded_node, run_with_tiny_budgets

    return {
        "tiny_budgets": lambda seed: note(run_with_tiny_budgets(seed)),
        "crowded_node": lambda seed: note(run_crowded_node(seed).problems),
        "streams": lambda seed: run_streams(seed, note),
        "runs": lambda seed: run_runs(seed, note),
    }


def record(simulation, seed, path):
    signal.signal(signal.SIGPROF, signal.default_int_handler)  # ends an endless loop
    signal.setitimer(signal.ITIMER_PROF, CPU_SECONDS_PER_SEED, 1)
    try:
        with pin_to_seed(seed):  # the simulations of an older commit may not do this themselves
            simulation(seed)
        transcript.append(FINISHED)
    finally:
        path.write_text("\n".join(transcript), encoding="utf-8")


def record_all(folder, seeds):
    folder.mkdir(parents=True)
    make_deterministic()
    watch_boundaries()
    for name, simulation in list_simulations().items():
        for seed in range(seeds):
            path = folder / f"{name}-{seed:04}.txt"
            path.touch()  # if the process is killed, its transcript counts as unfinished
            process = get_context("fork").Process(target=record, args=(simulation, seed, path))
            process.start()
            process.join()


if __name__ == "__main__":
    record_all(Path(sys.argv[1]), int(sys.argv[2]))
