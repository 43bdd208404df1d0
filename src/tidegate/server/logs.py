"""Log formats, rate limiting and the eviction summary.

Messages can contain client input. To prevent log injection and flooding, records from all loggers
are escaped and repeated messages are suppressed.
"""

from __future__ import annotations

import json
import logging
from collections import Counter
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Final, Literal, TextIO

from tidegate._internal.clock import monotonic
from tidegate._internal.tasks import Jobs

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Callable, Mapping


LogFormat = Literal["text", "json"]
"""Human-readable text, or one JSON object per line."""

LogLevel = Literal["debug", "info", "warning", "error"]
"""The minimum level to log."""

_SECONDS: Final = 60.0
_TIMES: Final = 10
_MAX_KNOWN: Final = 1000
_OWN_FIELDS: Final = frozenset(vars(logging.makeLogRecord({}))) | {"asctime", "message"}

_log = logging.getLogger("tidegate.server")

DIGEST_SECONDS: Final = 60.0
"""How often to call an `EvictionDigest`."""


class TextFormatter(logging.Formatter):
    """Formats ``LEVEL logger: message``, followed by an indented traceback.

    Unprintable characters and line breaks are escaped, so client input cannot forge a line or
    control a terminal.
    """

    def format(self, record: logging.LogRecord) -> str:
        """Return a record as text."""
        lines = [f"{record.levelname} {record.name}: {_visible(record.getMessage())}"]
        lines += [f"  {_visible(line)}" for line in _trace(self, record).splitlines()]
        return "\n".join(lines)


class JsonFormatter(logging.Formatter):
    """Formats each record as one line of ASCII JSON.

    The fields are ``time`` (ISO 8601, UTC), ``level``, ``logger``, ``message``, ``exception`` if
    there is one, and any ``extra`` values.
    """

    def format(self, record: logging.LogRecord) -> str:
        """Return a record as JSON."""
        at = datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds")
        line: dict[str, object] = {
            name: value for name, value in vars(record).items() if name not in _OWN_FIELDS
        }
        line |= {
            "time": at.replace("+00:00", "Z"),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
        }
        trace = _trace(self, record)
        if trace:
            line["exception"] = trace
        return json.dumps(line, default=repr)


class RateLimitedHandler(logging.StreamHandler[TextIO]):
    """Logs each message template at most ten times per minute.

    The number suppressed is logged with the first record after that minute. Debug records are never
    suppressed. `stream` defaults to stderr, and `clock` must be monotonic.
    """

    def __init__(
        self, stream: TextIO | None = None, *, clock: Callable[[], float] = monotonic
    ) -> None:
        super().__init__(stream)
        self._clock = clock
        self._until = clock() + _SECONDS
        self._times: dict[tuple[str, int, str], int] = {}

    def emit(self, record: logging.LogRecord) -> None:
        """Write the record unless it is over the rate limit."""
        now = self._clock()
        if now >= self._until or len(self._times) > _MAX_KNOWN:
            self._until = now + _SECONDS
            times = self._times
            self._times = {}
            for (name, level, message), said in times.items():
                if said > _TIMES:
                    super().emit(_suppression_record(name, level, message, said - _TIMES))
        if record.levelno > logging.DEBUG:
            key = (record.name, record.levelno, str(record.msg))
            self._times[key] = said = self._times.get(key, 0) + 1
            if said > _TIMES:
                return
        super().emit(record)


def log_to(handler: logging.Handler, shape: LogFormat, level: LogLevel) -> None:
    """Install `handler` as the root handler, unless logging is already configured.

    `level` applies to Tidegate. Other libraries never log below warning level.
    """
    number = logging.getLevelNamesMapping()[level.upper()]
    handler.setLevel(number)
    handler.setFormatter(TextFormatter() if shape == "text" else JsonFormatter())
    logging.basicConfig(handlers=[handler], level=logging.WARNING)
    logging.getLogger("tidegate").setLevel(number)


def _suppression_record(name: str, level: int, message: str, times: int) -> logging.LogRecord:
    text = "repeated %d more times in the last minute: %s"
    return logging.LogRecord(name, level, "", 0, text, (times, message), None)


def _trace(formatter: logging.Formatter, record: logging.LogRecord) -> str:
    parts = [record.exc_text or ""]
    if record.exc_info and not record.exc_text:
        parts = [formatter.formatException(record.exc_info)]
    if record.stack_info:
        parts.append(formatter.formatStack(record.stack_info))
    return "\n".join(part for part in parts if part)


def _visible(text: str) -> str:
    if text.isprintable():
        return text
    return "".join(
        character if character.isprintable() else character.encode("unicode_escape").decode("ascii")
        for character in text
    )


class EvictionDigest:
    """Logs one summary of evictions instead of a line per client.

    Each of `evictions` returns cumulative counts by reason.
    """

    def __init__(self, *evictions: Callable[[], Mapping[str, int]]) -> None:
        self._evictions = evictions
        self._reported: Counter[str] = Counter()

    @asynccontextmanager
    async def run(self) -> AsyncIterator[None]:
        """Log a summary every minute."""

        async def report() -> None:
            self()

        jobs = Jobs(_log)
        jobs.repeat("eviction summary", report, DIGEST_SECONDS, wait_first=True)
        try:
            yield
        finally:
            await jobs.cancel_tasks()

    def __call__(self) -> None:
        """Log the evictions since the last call, if there were any."""
        now: Counter[str] = Counter()
        for read in self._evictions:
            now.update(read())
        new = now - self._reported
        self._reported = now
        if total := new.total():
            ranked = new.most_common()
            _log.warning(
                "%d %s evicted in the last minute: %s",
                total,
                "client was" if total == 1 else "clients were",
                ", ".join(f"{reason} {times}" for reason, times in ranked),
                extra={"evictions": dict(ranked)},
            )
