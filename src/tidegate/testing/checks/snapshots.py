"""Broker checks: snapshots."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from tidegate.errors import SnapshotAhead
from tidegate.gateway.wire.position import make_position, number_of
from tidegate.testing.broker_harness import requests_for, stored

if TYPE_CHECKING:
    from tidegate.gateway.brokers.base import Broker
    from tidegate.testing.broker_harness import BrokerHarness


async def a_snapshot_comes_back_as_it_was(harness: BrokerHarness) -> None:
    """get_snapshot returns the state, position and epoch that put_snapshot stored."""
    async with harness.broker() as (broker, _):
        channel, other = harness.channels(2)
        assert await broker.get_snapshot(channel) is None, "there is a snapshot already"
        (result,) = stored(await broker.publish(requests_for(channel, ["x"])), 1)
        for state in (
            b"null",
            '{"t":"ä\U0001f30a\\u0000"}'.encode(),
            b'"' + b"x" * 300_000 + b'"',
        ):
            put = await broker.put_snapshot(channel, state, result.position)
            got = await broker.get_snapshot(channel)
            assert got == put, "get_snapshot and put_snapshot disagree"
            assert got is not None
            assert got.state == state, "the state changed"
            assert (got.position, got.epoch) == (result.position, result.epoch), (
                "wrong position or epoch"
            )
        assert await broker.get_snapshot(other) is None, "the snapshot leaked to another channel"


async def a_snapshot_only_moves_forward(harness: BrokerHarness) -> None:
    """put_snapshot raises SnapshotAhead for a position ahead of the head or behind the stored."""
    async with harness.broker() as (broker, _):
        channel = harness.channel()
        results = stored(await broker.publish(requests_for(channel, range(6), size=2)), 6)
        positions = [result.position for result in results]
        ahead = make_position(number_of(positions[-1]) + 1, b"\0\0\0\0")
        await _refused(broker, channel, ahead, "ahead of the head")
        await _refused(broker, channel, "no position", "that is malformed")
        assert await broker.get_snapshot(channel) is None, "a refused snapshot was stored"
        # The event need not be retained.
        await broker.put_snapshot(channel, b"1", positions[1])
        await broker.put_snapshot(channel, b"2", positions[1])
        await broker.put_snapshot(channel, b"3", positions[4])
        await _refused(broker, channel, positions[1], "behind the stored one")
        await _refused(broker, channel, ahead, "ahead of the head")
        kept = await broker.get_snapshot(channel)
        assert kept is not None, "the snapshot is gone"
        assert (kept.state, kept.position) == (b"3", positions[4]), (
            "a rejected snapshot replaced the stored one"
        )
        await broker.put_snapshot(channel, b"4", positions[5])
        # Positions from the old epoch are invalid in the new one.
        await broker.remove_history(channel)
        await _refused(broker, channel, positions[5], "from an old epoch")
        (result,) = stored(await broker.publish(requests_for(channel, ["new"])), 1)
        put = await broker.put_snapshot(channel, b"5", result.position)
        assert put.epoch == result.epoch, "the snapshot has the wrong epoch"


async def _refused(broker: Broker, channel: str, position: str, what: str) -> None:
    try:
        await broker.put_snapshot(channel, b"{}", position)
    except SnapshotAhead:
        return
    raise AssertionError(f"a snapshot at a position {what} was accepted")


CHECKS: Final = (a_snapshot_comes_back_as_it_was, a_snapshot_only_moves_forward)
