"""The transport suite: our transport passes it, and it reports all failures together."""

import subprocess
import sys

import pytest

from tidegate.events.transports import Capabilities, MemoryTransport
from tidegate.testing import CheckFailed, check_transport
from tidegate.testing.checks.transports import TRANSPORT_CHECKS


def test_checks_have_docstrings():
    assert all((check.__doc__ or "").partition("\n")[0].endswith(".") for check in TRANSPORT_CHECKS)


NOT_PROMISED = {
    "a_durable_transport_keeps_what_nobody_handled",
    "a_transactional_transport_answers_for_each_event",
}


async def test_the_memory_transport_passes():
    report = await check_transport(MemoryTransport, Capabilities(ordered=True))
    assert report.skipped.keys() == NOT_PROMISED
    assert len(report.passed) == len(TRANSPORT_CHECKS) - len(NOT_PROMISED)


@pytest.mark.parametrize("policy", ["block", "drop_oldest"])
async def test_memory_transport_passes_with_other_policies(policy):
    def make():
        return MemoryTransport(full_policy=policy, publish_timeout=0.05)

    only = [check.__name__ for check in TRANSPORT_CHECKS if "refused" not in check.__name__]
    assert (await check_transport(make, only=only)).skipped.keys() == NOT_PROMISED


async def test_failure_summary_names_the_checks():
    only = ["it_promises_what_was_said", "after_a_stop_nothing_is_accepted"]
    with pytest.raises(CheckFailed, match="1 of 2 checks failed") as caught:
        await check_transport(MemoryTransport, Capabilities(durable=True), only=only)
    assert caught.value.names == {"it_promises_what_was_said"}


async def test_an_unknown_check_is_refused():
    with pytest.raises(ValueError, match="unknown checks: nothing"):
        await check_transport(MemoryTransport, only=["nothing"])


@pytest.mark.slow
def test_optimized_mode_is_rejected():
    code = """
import asyncio
from tidegate.testing import check_transport
try:
    asyncio.run(check_transport(None))
except RuntimeError as error:
    print(error)
"""
    done = subprocess.check_output([sys.executable, "-O", "-c", code], text=True)
    assert "without -O" in done
