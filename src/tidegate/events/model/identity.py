"""An event's identity, by which a repeat is recognized: its source, its type and its id. No I/O.

The inbox and the brokers store it as ``STEM#SCOPE``, in at most 128 visible ASCII characters. The
stem is the id, or its hash if it does not fit. The scope is a digest of the type and the source.
"""

from __future__ import annotations

import hashlib
import re
from typing import TYPE_CHECKING, Final

from tidegate.events.model.envelope import DLQ_PREFIX

if TYPE_CHECKING:
    from tidegate.events.model.envelope import Envelope


SCOPE_LENGTH: Final = 17
"""The number of characters that follow the stem."""

_FITS: Final = re.compile(r"[!-~]{1,111}")


def identify(envelope: Envelope) -> str:
    """Return a text that only repeats of this event share."""
    scope = _hash(f"{envelope.type} {envelope.source}")
    return f"{make_stem(get_bare_id(envelope))}#{scope[: SCOPE_LENGTH - 1]}"


def get_bare_id(envelope: Envelope) -> str:
    """Return the id without a scope.

    A requeued event that fails again produces a letter with the same id, but that is no repeat.
    """
    if envelope.type.startswith(DLQ_PREFIX):
        return f"{envelope.id}@{envelope.published_at.isoformat()}"
    return envelope.id


def make_stem(event_id: str) -> str:
    """Return the start of the identity of every event with this id."""
    return event_id if _FITS.fullmatch(event_id) else _hash(event_id)


def _hash(text: str) -> str:
    return hashlib.sha256(text.encode(errors="surrogatepass")).hexdigest()
