"""The contract suite that an event bus transport must pass."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from tidegate.testing.checks.transports import TRANSPORT_CHECKS
from tidegate.testing.report import CheckReport, run_checks, select_checks
from tidegate.testing.transport_harness import TransportHarness

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from tidegate.events.transports.base import Capabilities, Transport


async def check_transport(
    make_transport: Callable[[], Transport],
    capabilities: Capabilities | None = None,
    *,
    only: Collection[str] | None = None,
    patience: float = 15.0,
    check_timeout: float = 60.0,
) -> CheckReport:
    """Check a transport against the contract of `tidegate.events.transports.Transport`.

    Checks run sequentially, each with new transports and unused event types, so existing data in a
    durable store does not interfere.

    Args:
        make_transport: returns a new, unstarted transport. Durable transports must all use the same
            data.
        capabilities: the expected capabilities; by default those that the transport declares.
        only: the names of the checks to run; ``None`` for all.
        patience: seconds to wait for an expected condition.
        check_timeout: seconds that one check may take.

    Raises:
        CheckFailed: lists all failed checks.
        ValueError: ``only`` names an unknown check.
        RuntimeError: Python runs with ``-O``, which disables assertions.
    """
    checks = select_checks(TRANSPORT_CHECKS, only)
    if capabilities is None:
        capabilities = make_transport().capabilities
    make_harness = partial(TransportHarness, make_transport, capabilities, patience)
    return await run_checks(checks, make_harness, check_timeout)
