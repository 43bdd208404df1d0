"""How long a page takes on the server. A large audience paces its refreshes by that time.

A refresh reports it in ``Server-Timing``. A block carries an estimate too, for the page's first
request, and for Django, whose signals cannot add a header.
"""

from __future__ import annotations

import threading
from collections import OrderedDict, deque
from typing import Final

_MAX_PAGES: Final = 1000
_SAMPLES: Final = 8

_lock: Final = threading.Lock()
_durations: Final[OrderedDict[int, deque[float]]] = OrderedDict()
"""The seconds that the latest requests of the latest addresses took."""


def record_duration(page_key: int, seconds: float) -> None:
    """Note a finished request that has rendered a block."""
    with _lock:
        _durations.setdefault(page_key, deque(maxlen=_SAMPLES)).append(seconds)
        _durations.move_to_end(page_key)
        if len(_durations) > _MAX_PAGES:
            _durations.popitem(last=False)


def estimate_duration(page_key: int) -> float | None:
    """Return the shortest recent time, because others may include waiting for other requests."""
    with _lock:
        return min(_durations.get(page_key, ()), default=None)


def format_server_timing(seconds: float) -> str:
    """Return a value for the header."""
    return f"tidegate;dur={1000 * seconds:.1f}"
