import io
import json
import logging
import subprocess
import sys

import pytest

from tidegate.server.logs import JsonFormatter, RateLimitedHandler, TextFormatter

EVIL = "a\r\nERROR tidegate.server: forged\x1b[2J\x85\u2028\u202e\ud800é"


def record(message="m", *arguments, level=logging.WARNING, **more):
    made = logging.LogRecord("tidegate.x", level, "f.py", 1, message, arguments, None)
    vars(made).update(more)
    return made


def failed(message):
    try:
        raise ValueError(message)  # noqa: TRY301
    except ValueError:
        return sys.exc_info()


def test_text_format_has_level_and_logger():
    assert TextFormatter().format(record("hello %s", "you")) == "WARNING tidegate.x: hello you"


def test_text_format_escapes_control_characters():
    line = TextFormatter().format(record("path %s", EVIL))
    assert line == (
        r"WARNING tidegate.x: path a\r\nERROR tidegate.server: forged\x1b[2J\x85\u2028\u202e\ud800é"
    )


def test_traceback_lines_are_indented():
    lines = TextFormatter().format(record(exc_info=failed(EVIL))).split("\n")
    assert lines[0] == "WARNING tidegate.x: m"
    assert lines[1] == "  Traceback (most recent call last):"
    assert all(line.startswith("  ") for line in lines[1:])
    assert any("forged" in line for line in lines)


def test_json_format_includes_extra_fields():
    given = record("hi %s", EVIL, created=0.5, evictions={"a": 1}, odd=object, level_=1)
    line = JsonFormatter().format(given)
    assert line.isascii()
    assert "\n" not in line
    found = json.loads(line)
    assert found.pop("odd").startswith("<class")
    assert found == {
        "time": "1970-01-01T00:00:00.500Z",
        "level": "warning",
        "logger": "tidegate.x",
        "message": f"hi {EVIL}",
        "evictions": {"a": 1},
        "level_": 1,
    }


def test_json_format_includes_the_exception():
    found = json.loads(JsonFormatter().format(record(exc_info=failed("why"), stack_info="Stack")))
    assert found["exception"].startswith("Traceback")
    assert found["exception"].endswith("ValueError: why\nStack")


class Clock:
    now = 0.0

    def __call__(self):
        return self.now


def test_repeated_messages_are_rate_limited():
    written, clock = io.StringIO(), Clock()
    handler = RateLimitedHandler(written, clock=clock)
    for number in range(25):
        handler.emit(record("client %d", number))
    handler.emit(record("another"))
    assert written.getvalue().split("\n")[9:] == ["client 9", "another", ""]
    clock.now = 60
    handler.emit(record("client %d", 25))
    assert written.getvalue().split("\n")[11:] == [
        "repeated 15 more times in the last minute: client %d",
        "client 25",
        "",
    ]


def test_debug_messages_are_not_rate_limited():
    written = io.StringIO()
    handler = RateLimitedHandler(written)
    for _ in range(25):
        handler.emit(record("d", level=logging.DEBUG))
    assert written.getvalue() == "d\n" * 25


@pytest.mark.slow
@pytest.mark.parametrize(
    ("level", "seen"),
    [
        ("debug", ["tidegate debug", "tidegate info", "tidegate error", "uvicorn.error error"]),
        ("info", ["tidegate info", "tidegate error", "uvicorn.error error"]),
        ("error", ["tidegate error", "uvicorn.error error"]),
    ],
)
def test_other_loggers_show_only_problems(level, seen):
    code = f"""
import logging, sys
from tidegate.server.logs import RateLimitedHandler, log_to
log_to(RateLimitedHandler(sys.stdout), "text", {level!r})
for name in ("tidegate", "uvicorn.error"):
    for level in ("debug", "info", "error"):
        getattr(logging.getLogger(name), level)("%s", level)
"""
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=60
    )
    lines = done.stdout.splitlines()
    assert [" ".join(line.split(" ", 1)[1].split(": ")) for line in lines] == seen
