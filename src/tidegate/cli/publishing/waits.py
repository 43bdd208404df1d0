"""Retry notices, printed once per outage."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tidegate.cli.causes import explain_unreachable
from tidegate.cli.console import print_status

if TYPE_CHECKING:
    from tidegate.client.state import StateCallback


def print_retry(attempt: int, delay: float, patience: float, why: str) -> None:
    """Print the retry delay, time limit and reason, after the first failure only."""
    if attempt == 1:
        print_status(f"retrying in {delay:.1f} s, for up to {patience:g} s: {why}")


def build_retry_callback(url: str, patience: float) -> StateCallback:
    """Return an ``on_state`` callback that prints a publisher's retry notices."""
    return lambda state: print_retry(
        state.attempt, state.delay, patience, explain_unreachable(state.cause, url) or state.cause
    )
