"""The contract suite that a gateway broker must pass."""

from __future__ import annotations

import time
from functools import partial
from typing import TYPE_CHECKING, Final

from tidegate.testing.broker_harness import BrokerHarness, takes_clock
from tidegate.testing.checks import (
    delivery,
    publishing,
    reading,
    retention,
    snapshots,
    store_faults,
    through_node,
)
from tidegate.testing.clocks import ManualClock
from tidegate.testing.report import CheckReport, run_checks, select_checks

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from tidegate.gateway.brokers.base import Broker
    from tidegate.testing.broker_harness import Check
    from tidegate.testing.faults import BrokerFaults


BROKER_CHECKS: Final[tuple[Check, ...]] = (
    *publishing.CHECKS,
    *reading.CHECKS,
    *retention.CHECKS,
    *delivery.CHECKS,
    *snapshots.CHECKS,
    *through_node.CHECKS,
    *store_faults.CHECKS,
)
"""All checks, in the order in which they run."""


async def check_broker(
    make_broker: Callable[..., Broker],
    *,
    faults: BrokerFaults | None = None,
    only: Collection[str] | None = None,
    seed: int = 0,
    patience: float = 15.0,
    check_timeout: float = 60.0,
) -> CheckReport:
    """Check a broker against the contract of `tidegate.gateway.brokers.Broker`.

    Checks run sequentially, each with new brokers and unused channels, so existing data in a
    durable store does not interfere. Cancelling the call stops the broker under test.

    Args:
        make_broker: returns a new, unstarted broker. Durable or shared brokers must all use the
            same data. If it accepts ``clock``, it receives a Unix-time clock that the suite
            advances; otherwise some checks sleep.
        faults: injects faults into the store, which enables more checks.
        only: the names of the checks to run; ``None`` for all.
        seed: seeds the random choices, but not the scheduling of the broker's tasks.
        patience: seconds to wait for an expected condition.
        check_timeout: seconds that one check may take.

    Raises:
        CheckFailed: lists all failed checks.
        ValueError: ``only`` names an unknown check.
        RuntimeError: Python runs with ``-O``, which disables assertions.
    """
    checks = select_checks(BROKER_CHECKS, only)
    # Brokers that share a store must share a clock.
    clock = ManualClock(time.time()) if takes_clock(make_broker) else None
    make_harness = partial(
        BrokerHarness, make_broker, faults=faults, seed=seed, timeout=patience, clock=clock
    )
    return await run_checks(checks, make_harness, check_timeout)
