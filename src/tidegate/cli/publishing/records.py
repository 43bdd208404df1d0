"""Reading of standard input and parsing of its lines into events."""

from __future__ import annotations

import asyncio
import json
import math
import os
import re
import stat
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from tidegate._internal.serialization import dump_json
from tidegate.cli.publishing.encoding import ENCODING_EXAMPLES, INVALID, Decoder

if TYPE_CHECKING:
    from collections.abc import Sequence


MAX_RECORD_BYTES = 512 * 1024
"""Maximum line length. By default, a server accepts 1 MiB per request."""

SESSION_FIELDS = ("type", "data", "meta")
"""The allowed fields of a session event."""

CHANNEL_FIELDS = (*SESSION_FIELDS, "tags", "version", "idempotencyKey")
"""The allowed fields of a channel event."""

_CHUNK = 64 * 1024
_LINE_END = re.compile(r"\r\n?|\n")
_ARRAY_START = re.compile(r"\ufeff?\s*\[\s*(?:[{\]]|$)")
_ARRAY = "starts a JSON array, but --ndjson needs one object per line; convert it with jq -c '.[]'"
_INDENTED = "starts an object of several lines, but --ndjson needs one per line; use jq -c ."


class BadRecord(ValueError):
    """An input line is not a valid event. `number` counts lines from 1."""

    def __init__(self, number: int, problem: str) -> None:
        super().__init__(number, problem)
        self.number = number
        self.problem = problem

    def __str__(self) -> str:
        return f"line {self.number} {self.problem}"


@dataclass(frozen=True, slots=True)
class Record:
    """An event parsed from an input line.

    Attributes:
        number: the line's number, from 1.
        event: the fields to publish.
        plain: the line was not a JSON event and became a ``message``.
        size: the line's length in bytes, which approximates its size in a request.
    """

    number: int
    event: dict[str, Any]
    plain: bool
    size: int


class RecordReader:
    """Splits input at LF, CRLF or CR, and converts each line to an event.

    Args:
        ndjson: require every non-empty line to be a JSON event. Otherwise other lines become the
            text of ``message`` events.
        fields: the allowed event fields.
        limit: maximum bytes per line.
        encoding: that of the input; UTF-8 by default. Lines may contain NUL only if it is given.
    """

    def __init__(
        self,
        *,
        ndjson: bool = False,
        fields: Sequence[str] = SESSION_FIELDS,
        limit: int = MAX_RECORD_BYTES,
        encoding: str | None = None,
    ) -> None:
        self._decoder = Decoder(encoding)
        self._encoding = encoding
        self._ndjson = ndjson
        self._fields = fields
        self._limit = limit
        self._rest = ""
        # A CR ends its line at once. If the text so far ends in CR, a following LF belongs to it.
        self._ends_in_cr = False
        self._number = 0

    def feed(self, chunk: bytes) -> tuple[list[Record], BadRecord | None]:
        """Return the events that `chunk` completes, and the error that stopped parsing, if any."""
        text = self._decoder.decode(chunk)
        if not text:
            return [], None
        if self._ends_in_cr:
            text = text.removeprefix("\n")
        self._ends_in_cr = text.endswith("\r")
        *whole, self._rest = _LINE_END.split(self._rest + text)
        records, problem = self._read(whole)
        if problem is None and _count_bytes(self._rest) > self._limit:
            problem = self._too_long(self._number + 1, self._rest)
        return records, problem

    def close(self) -> tuple[list[Record], BadRecord | None]:
        """Parse any unterminated last line; the result is as for `feed`."""
        rest = self._rest + self._decoder.decode(b"", final=True)
        self._rest = ""
        return self._read([rest] if rest else [])

    def _read(self, lines: list[str]) -> tuple[list[Record], BadRecord | None]:
        records: list[Record] = []
        for line in lines:
            self._number += 1
            try:
                record = self._record(line)
            except BadRecord as problem:
                return records, problem
            if record is not None:
                records.append(record)
        return records, None

    def _record(self, line: str) -> Record | None:
        number = self._number
        size = _count_bytes(line)
        if size > self._limit:
            raise self._too_long(number, line)
        self._check_encoding(line)
        text = line.removeprefix("\ufeff")  # each of several concatenated files may have one
        if self._ndjson:
            if not text.strip():
                return None
            event = _strict_event(number, text, self._fields)
            return Record(number, event, plain=False, size=size)
        found = parse_event(text, self._fields)
        if found is None:
            return Record(number, {"type": "message", "data": text}, plain=True, size=size)
        return Record(number, found, plain=False, size=size)

    def _check_encoding(self, line: str) -> None:
        if INVALID in line:
            name = self._encoding or "utf-8"
            raise BadRecord(
                self._number,
                f"is not {name.upper()}; pass the input's encoding, such as {ENCODING_EXAMPLES}",
            )
        if "\0" in line and self._encoding is None:
            raise BadRecord(
                self._number,
                "contains NUL bytes, so it is not UTF-8 text; pass --encoding utf-16-le or "
                "utf-16-be if it is UTF-16, or --encoding utf-8 to publish them",
            )

    def _too_long(self, number: int, line: str) -> BadRecord:
        if self._ndjson and _starts_array(line):
            return BadRecord(number, _ARRAY)
        return BadRecord(number, f"is longer than {self._limit} bytes")


def _starts_array(text: str) -> bool:
    """A log line such as ``[INFO] ...`` also starts with a bracket."""
    return _ARRAY_START.match(text) is not None


def _count_bytes(text: str) -> int:
    return len(text.encode("utf-8", "replace"))


def parse_event(text: str, fields: Sequence[str] = SESSION_FIELDS) -> dict[str, Any] | None:
    """Parse a JSON object with a string ``type`` and only `fields`; otherwise return ``None``."""
    if not text.lstrip().startswith("{"):
        return None
    try:
        value = parse_json(text)
    except ValueError:
        return None
    return value if _validate_event(value, fields) is None else None


def parse_json(text: str) -> Any:
    """Parse JSON as strictly as the server, rejecting NaN and Infinity.

    Raises:
        ValueError: the JSON is invalid, nested too deeply or has an out-of-range number.
    """
    try:
        return json.loads(
            text, parse_constant=_refuse_constant, parse_float=_finite, parse_int=_bounded
        )
    except RecursionError:
        raise ValueError("too deep") from None


def unsendable(event: object) -> str | None:
    """Return why `event` cannot be serialized, as a predicate ("is too deep"), or ``None``."""
    try:
        dump_json(event)
    except RecursionError:
        return "is too deep"
    return None


def _strict_event(number: int, text: str, fields: Sequence[str]) -> dict[str, Any]:
    if _starts_array(text):
        raise BadRecord(number, _ARRAY)
    if text.strip() == "{":
        raise BadRecord(number, _INDENTED)
    try:
        value = parse_json(text)
    except ValueError as error:
        raise BadRecord(number, f"is not JSON: {error}") from None
    problem = _validate_event(value, fields)
    if problem is not None:
        raise BadRecord(number, problem)
    event: dict[str, Any] = value
    return event


def _validate_event(value: object, fields: Sequence[str]) -> str | None:
    if not isinstance(value, dict):
        return "is not a JSON object"
    if not isinstance(value.get("type"), str):
        return "has no 'type', or one that is not a string"
    unknown = sorted(value.keys() - set(fields))
    if unknown:
        return (
            f"has an unknown field {unknown[0]!a}; the allowed fields are "
            f"{', '.join(fields[:-1])} and {fields[-1]}"
        )
    return unsendable(value)


def _refuse_constant(name: str) -> Any:
    raise ValueError(f"{name} is not JSON")


def _finite(text: str) -> float:
    value = float(text)
    if math.isinf(value):
        raise ValueError("a number is out of range")
    return value


def _bounded(text: str) -> int:
    try:
        return int(text)
    except ValueError:
        raise ValueError("a number has too many digits") from None


class Readable:
    """Reads a pipe, terminal or file asynchronously, without a thread.

    The descriptor may be blocking and is neither modified nor closed. Only one read may be pending.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor

    async def read(self) -> bytes:
        """Return up to 64 KiB as soon as available, or ``b""`` at EOF. Safe to cancel.

        Raises:
            OSError: reading failed.
        """
        # A regular file is always ready, but macOS's kqueue does not report it at its end.
        if stat.S_ISREG(os.fstat(self._descriptor).st_mode):
            return os.read(self._descriptor, _CHUNK)
        loop = asyncio.get_running_loop()
        ready = loop.create_future()
        try:
            loop.add_reader(self._descriptor, _set, ready)
        except PermissionError:
            pass  # epoll rejects devices such as /dev/null, which are always ready
        else:
            try:
                await ready
            finally:
                loop.remove_reader(self._descriptor)
        return os.read(self._descriptor, _CHUNK)


def _set(ready: asyncio.Future[None]) -> None:
    if not ready.done():
        ready.set_result(None)
