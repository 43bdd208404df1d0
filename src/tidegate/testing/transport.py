"""The contract suite that an event bus transport must pass."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from tidegate.testing.checks.transports import TRANSPORT_CHECKS
from tidegate.testing.report import CheckFailed, CheckReport, CheckSkipped, Failure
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
    if not __debug__:
        raise RuntimeError("the checks are assertions; run Python without -O")
    unknown = set(only or ()) - {check.__name__ for check in TRANSPORT_CHECKS}
    if unknown:
        raise ValueError(f"unknown checks: {', '.join(sorted(unknown))}")
    if capabilities is None:
        capabilities = make_transport().capabilities
    passed: list[str] = []
    skipped: dict[str, str] = {}
    failures: list[Failure] = []
    for check in TRANSPORT_CHECKS:
        name = check.__name__
        if only is not None and name not in only:
            continue
        try:
            async with asyncio.timeout(check_timeout):
                await check(TransportHarness(make_transport, capabilities, patience))
        except CheckSkipped as skip:
            skipped[name] = skip.reason
        except Exception as error:  # noqa: BLE001 - whatever a transport raises, it fails the check
            rule = (check.__doc__ or "").partition("\n")[0]
            failures.append(Failure(check=name, rule=rule, error=error))
        else:
            passed.append(name)
    report = CheckReport(passed=passed, skipped=skipped, failures=failures)
    if failures:
        raise CheckFailed(report)
    return report
