"""Runs the checks of a contract suite and reports the results."""

from __future__ import annotations

import asyncio
import traceback
from collections.abc import Mapping, Sequence  # noqa: TC003 - msgspec reads it
from typing import TYPE_CHECKING

import msgspec

if TYPE_CHECKING:
    from collections.abc import Awaitable, Callable, Collection


class Failure(msgspec.Struct, frozen=True, kw_only=True):
    """A failed check.

    Attributes:
        check: the check's name.
        rule: the contract rule that it verifies.
        error: an `AssertionError`, or an exception from the code under test.
    """

    check: str
    rule: str
    error: Exception

    def __str__(self) -> str:
        error = self.error
        if isinstance(error, AssertionError):
            found = str(error) or "an assertion without a message"
        elif isinstance(error, TimeoutError):
            found = str(error) or "timed out"
        else:
            last = traceback.extract_tb(error.__traceback__)[-1:]
            location = "".join(f" ({frame.filename}:{frame.lineno})" for frame in last)
            found = f"{type(error).__name__}: {error}{location}"
        return f"{self.check}: {self.rule}\n    found: {found}"


class CheckReport(msgspec.Struct, frozen=True, kw_only=True):
    """The results of a suite.

    Attributes:
        passed: the names of the checks that passed.
        skipped: the reason for each skipped check, by name.
        failures: the checks that failed.
    """

    passed: Sequence[str]
    skipped: Mapping[str, str]
    failures: Sequence[Failure] = ()


class CheckFailed(AssertionError):
    """One or more checks failed. The message lists them; `report` has the full results."""

    def __init__(self, report: CheckReport) -> None:
        super().__init__(report)
        self.report = report

    @property
    def names(self) -> frozenset[str]:
        """The names of the checks that failed."""
        return frozenset(failure.check for failure in self.report.failures)

    def __str__(self) -> str:
        failures = self.report.failures
        many = len(failures) + len(self.report.passed)
        lines = [f"{len(failures)} of {many} checks failed:"]
        lines += [f"  {failure}" for failure in failures]
        return "\n".join(lines)


class CheckSkipped(Exception):
    """Raised by a check that does not apply to the implementation under test."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason


def select_checks[HarnessT](
    checks: Sequence[Callable[[HarnessT], Awaitable[None]]], only: Collection[str] | None
) -> list[Callable[[HarnessT], Awaitable[None]]]:
    """Return the checks named in ``only``, or all of them for ``None``."""
    if not __debug__:
        raise RuntimeError("the checks are assertions; run Python without -O")
    unknown = set(only or ()) - {check.__name__ for check in checks}
    if unknown:
        raise ValueError(f"unknown checks: {', '.join(sorted(unknown))}")
    return [check for check in checks if only is None or check.__name__ in only]


async def run_checks[HarnessT](
    checks: Sequence[Callable[[HarnessT], Awaitable[None]]],
    make_harness: Callable[[], HarnessT],
    seconds: float,
) -> CheckReport:
    """Run each check with a new harness for at most ``seconds``. Raises `CheckFailed`."""
    passed: list[str] = []
    skipped: dict[str, str] = {}
    failures: list[Failure] = []
    for check in checks:
        name = check.__name__
        harness = make_harness()
        try:
            async with asyncio.timeout(seconds):
                await check(harness)
        except CheckSkipped as skip:
            skipped[name] = skip.reason
        except Exception as error:  # noqa: BLE001 - any error of the code under test fails the check
            rule = (check.__doc__ or "").partition("\n")[0]
            failures.append(Failure(check=name, rule=rule, error=error))
        else:
            passed.append(name)
    report = CheckReport(passed=passed, skipped=skipped, failures=failures)
    if failures:
        raise CheckFailed(report)
    return report
