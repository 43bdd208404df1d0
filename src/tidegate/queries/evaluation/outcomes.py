"""The frames of a query: a whole result, the difference to an earlier one, or a failure. No I/O."""

from __future__ import annotations

import hashlib
import zlib
from dataclasses import dataclass, field
from typing import Final, NamedTuple

import msgspec

from tidegate.gateway.wire.frames import ControlFrame
from tidegate.queries.evaluation.difference import compute_edit

FAILED: Final = "failed"
"""The digest of every failure."""

DIGEST_CHARS: Final = 18
_MAX_EDITS: Final = 64


class Edit(NamedTuple):
    """The JSON of the steps from the result with the digest ``base`` to the next result."""

    base: str
    steps: bytes


@dataclass(slots=True, eq=False)
class Outcome:
    """A result or a failure.

    Attributes:
        sse: its whole frame.
        digest: equal for equal results, in any process.
        created_ms: the frame's Unix time.
        text: the result's JSON, as a view of ``sse``.
        checksum: the CRC-32 of ``text``, with which a client checks what it has built.
        edits: the latest ones, which lead to this result, the oldest first. They let a poll or a
            slow stream skip several results. Together they are smaller than ``text``.
    """

    sse: bytes
    digest: str
    created_ms: int
    text: memoryview = field(default_factory=lambda: memoryview(b""))
    checksum: int = 0
    edits: tuple[Edit, ...] = ()

    @property
    def failed(self) -> bool:
        """Whether it reports a failure."""
        return self.digest == FAILED

    @property
    def size(self) -> int:
        """The bytes that it keeps."""
        return len(self.sse) + sum(len(edit.steps) for edit in self.edits)

    def encode_from(self, base: str) -> bytes:
        """Return the smallest frame for a client that can apply edits to the result ``base``."""
        needed = []
        for edit in reversed(self.edits):
            needed.append(msgspec.Raw(edit.steps))
            if edit.base == base:
                data = {"edits": needed[::-1], "checksum": self.checksum}
                return min(self.sse, ControlFrame("query_diff", data, self.created_ms).sse, key=len)
        return self.sse


def compute_digest(encoded: bytes) -> str:
    """Return the `Outcome.digest` of a result's JSON."""
    # Clients' cursors hold this digest, and another `digest_size` would change all of it.
    return hashlib.blake2b(encoded, digest_size=12).hexdigest()[:DIGEST_CHARS]


def build_result(encoded: bytes, digest: str, now_ms: int) -> Outcome:
    """Return the outcome of a result's JSON, without edits."""
    sse = ControlFrame("query_result", {"result": msgspec.Raw(encoded)}, now_ms).sse
    start = sse.index(b'"result":') + len(b'"result":')
    text = memoryview(sse)[start : start + len(encoded)]
    return Outcome(sse, digest, now_ms, text, zlib.crc32(encoded))


def build_failure(now_ms: int) -> Outcome:
    """Return the outcome of a failure. Its cause is only for the server's log."""
    data = {"code": "load_failed", "error": "The query failed; see the server's log."}
    return Outcome(ControlFrame("query_failed", data, now_ms).sse, FAILED, now_ms)


def extend_edits(previous: Outcome, encoded: bytes) -> tuple[Edit, ...]:
    """Return the `Outcome.edits` of the result that follows ``previous``."""
    try:
        steps = msgspec.json.encode(compute_edit(bytes(previous.text), encoded))
    except UnicodeDecodeError:  # from a `msgspec.Raw`
        return ()
    edits = [*previous.edits, Edit(previous.digest, steps)][-_MAX_EDITS:]
    size = sum(len(edit.steps) for edit in edits)
    while edits and size >= len(encoded):
        size -= len(edits.pop(0).steps)
    return tuple(edits)
