"""Code shared by the Flask and Django sites. Each runs in a directory with a ``setup.json``."""

import json
import logging
import os
import threading
import time
from pathlib import Path

from tidegate.integrations import ag_ui, ai_sdk, openai

SETUP = json.loads(Path("setup.json").read_text())
_start_thread = threading.Thread.start

logging.basicConfig(level="WARNING", format="%(levelname)s %(name)s %(message)s")


class Answer:
    """A model's stream, like an SDK's. A file records that it was closed.

    Args:
        name: each word has it, and a number.
        words: their number.
        pause: the seconds before each word.
        hold: before the word with this number, wait for the file ``NAME.go``.
        padding: the number of dots in each word.
    """

    def __init__(self, name, words=3, pause=0.0, hold=None, padding=0):
        self._name = name
        self._words = self._generate(words, pause, hold, "." * padding)
        self._gate = Path(f"{name}.go")

    def _generate(self, words, pause, hold, padding):
        for number in range(words):
            while number == hold and not self._gate.exists():
                time.sleep(0.05)
                yield None  # lets a stop close it
            time.sleep(pause)
            yield f"{self._name}-{number}{padding} "

    def __iter__(self):
        return self._words

    def close(self):
        Path(f"{self._name}.closed").touch()


def ask_model(messages):
    """The question is the arguments of `Answer`, as JSON."""
    return Answer(**json.loads(messages[-1]["parts"][0]["text"]))


def serve_other_api(runs, request, action, key, save):
    """Call what the guide's example does not. Returns a response, or data for JSON."""

    def on_end(status, output):
        save(7, key, {"id": key, "status": status, "output": output})

    body = {"threadId": key, "runId": "run", "messages": []}
    answer = Answer(key, hold=1) if "held" in key else Answer(key)
    words = (word for word in answer if word)
    calls = {
        "start": lambda: runs.sync.start(key, words, user=7, on_end=on_end).created,
        "status": lambda: getattr(runs.sync.get(key, user=7), "status", None),
        "stream": lambda: runs.sync.get(key, user=7).sync.stream(request),
        "stop": lambda: runs.sync.stop(key, user=7),
        "stop_run": lambda: runs.sync.get(key, user=7).sync.stop(),  # noqa: PLW0108
        "discard": lambda: runs.sync.discard(key, user=7),
        "ai_start": lambda: ai_sdk.sync.start(runs, key, answer, user=7, on_end=on_end).created,
        "ai_stream": lambda: ai_sdk.sync.stream(runs, request, key, answer, user=7),
        "ai_impatient": lambda: ai_sdk.sync.resume(runs, request, key, user=7, write_timeout=1),
        "ag_start": lambda: ag_ui.sync.start(runs, body, answer, user=7).created,
        "ag_stream": lambda: ag_ui.sync.stream(runs, request, body, answer, user=7, on_end=on_end),
        "ag_resume": lambda: ag_ui.sync.resume(runs, request, key, "run", user=7),
        "ag_stop": lambda: ag_ui.sync.stop(runs, key, "run", user=7),
        "ag_discard": lambda: ag_ui.sync.discard(runs, key, user=7),
        "openai_start": lambda: openai.sync.start(runs, answer, user=7, model="m", key=key).created,
        "openai_stream": lambda: openai.sync.stream(
            runs, request, answer, user=7, model="m", on_end=on_end
        ),
        "openai_resume": lambda: openai.sync.resume(runs, request, key, user=7),
        "pid": os.getpid,
        "threads": lambda: sorted(thread.name for thread in threading.enumerate()),
        "limit_threads": lambda: _limit_threads(int(key)),
    }
    return calls[action]()


async def await_run(runs, request):
    """Return the error of a call that a WSGI view must not make."""
    try:
        await ai_sdk.stream(runs, request, "chat", Answer("awaited"), user=7)
    except RuntimeError as error:
        return str(error)
    return None


def _limit_threads(count):
    """Imitate the system's limit: only `count` more threads start, or any number if it is -1."""
    permits = list(range(count))

    def start(thread):
        if not permits:
            raise RuntimeError("can't start new thread")
        permits.pop()
        _start_thread(thread)

    threading.Thread.start = _start_thread if count == -1 else start
