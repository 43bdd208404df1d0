"""Turns the events of watched models off for a block of code."""

from __future__ import annotations

from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from collections.abc import Iterator


_suppressed: Final = ContextVar("tidegate suppressed", default=False)


@contextmanager
def suppress() -> Iterator[None]:
    """Publish nothing for the writes to watched models in this block, such as a seed or an import.

    It applies only to the current thread or task. Events that the block publishes by hand are
    still sent, so one of them can announce the whole import.
    """
    token = _suppressed.set(True)
    try:
        yield
    finally:
        _suppressed.reset(token)


def is_suppressed() -> bool:
    """Return whether the caller is inside a `suppress` block."""
    return _suppressed.get()
