"""Celery tasks that produce runs. The first is that of docs/guides/runs.md."""

import asyncio
import os
import threading
import time
from contextvars import copy_context
from pathlib import Path

from celery import Celery, signals

from tidegate import Gateway, StandaloneRuns
from tidegate.runs import Runs

BROKER = os.environ["RUNS_BROKER"]
celery = Celery(__name__, broker=BROKER, backend=BROKER)
runner = asyncio.Runner()


def answer(endless):
    yield "one"
    while endless:
        time.sleep(0.05)
        yield "more"


@celery.task(name="generate")
def generate(key, endless):
    async def produce():
        async with Gateway(BROKER) as gateway, Runs(gateway) as runs:
            run = await runs.start(key, answer(endless), user=1)
            return await run.wait()

    return runner.run(produce(), context=copy_context())


standalone = StandaloneRuns(BROKER, framework="flask")
is_exiting = threading.Event()
signals.worker_process_shutdown.connect(lambda **_: is_exiting.set(), weak=False)


@celery.task(name="start")
def start(path):
    def outlast_worker():
        yield "one"
        is_exiting.wait(60)
        time.sleep(3)  # a pool process pauses for a second before it exits
        yield "two"

    def save(status, output):
        Path(path).write_text(" ".join([status, *output]))

    standalone.sync.start("chat", outlast_worker(), user=1, on_end=save)
