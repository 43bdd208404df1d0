"""Code shared by the sites with `StandaloneRuns`. They save messages in files."""

import json
import sys
import threading
import time
from contextvars import ContextVar
from pathlib import Path

# As if only the extra `runs` were installed.
sys.modules.update(dict.fromkeys(["sqlalchemy", "aiosqlite", "jwt", "httpx"]))

account = ContextVar("account")
_has_second_user = threading.Event()


def save_message(user, chat, message):
    with Path(f"{user}-{chat}.messages").open("a") as file:
        file.write(json.dumps(message) + "\n")


def load_messages(user, chat):
    path = Path(f"{user}-{chat}.messages")
    return list(map(json.loads, path.read_text().splitlines())) if path.exists() else []


def read_request_later(environ, read_body):
    """Yield what a run sees of its request while the worker is in `serve_second_user`."""
    yield "waiting\n"
    assert _has_second_user.wait(60)
    try:
        body = read_body().decode()
    except RuntimeError as error:
        body = str(error)
    yield json.dumps({"secret": environ["HTTP_X_SECRET"], "account": account.get(), "body": body})


def serve_second_user(runs, read_body):
    """Let the first user's run finish before this request's body is read."""
    _has_second_user.set()
    while runs.sync.get("first", user=7).status == "running":
        time.sleep(0.05)
    return read_body()
