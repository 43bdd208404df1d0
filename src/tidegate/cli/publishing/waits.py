"""Retry notices, printed once per outage."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tidegate.cli.causes import explain_unreachable
from tidegate.cli.console import print_status

if TYPE_CHECKING:
    from tidegate.client.state import StateCallback


def print_retry(attempt: int, delay: float, retry_timeout: float, why: str) -> None:
    """Print the retry delay, time limit and reason, after the first failure only."""
    if attempt == 1:
        print_status(f"retrying in {delay:.1f} s, for up to {retry_timeout:g} s: {why}")


def build_retry_callback(url: str, retry_timeout: float) -> StateCallback:
    """Return an ``on_state`` callback that prints a publisher's retry notices."""
    return lambda state: print_retry(
        state.attempt,
        state.delay,
        retry_timeout,
        explain_unreachable(state.cause, url) or state.cause,
    )
