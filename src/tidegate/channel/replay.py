"""Replay and resync decisions for a resuming subscriber."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from tidegate.channel.frames import replay_complete, state_resync_required

if TYPE_CHECKING:
    from tidegate.channel.event import ChannelEvent
    from tidegate.channel.frames import ResyncReason
    from tidegate.channel.ring import Ring


@dataclass(frozen=True, slots=True)
class ReplayedFrames:
    """The frames that a resuming subscriber receives before live events.

    Attributes:
        frames: in order; the last is ``replay_complete``.
        budget_exceeded: the replay stopped at its byte budget.
    """

    frames: list[ChannelEvent]
    budget_exceeded: bool


def plan_replay(
    ring: Ring,
    *,
    ours: str,
    theirs: str | None,
    last_event_id: int,
    budget: int,
    now_ms: int,
) -> ReplayedFrames:
    """Select the frames to send after `last_event_id`.

    `ours` is the channel's epoch and `theirs` the cursor's, if known. `budget` limits the replay in
    bytes, but the first event is always included.
    """
    after, reason, detail = _check_cursor(ring, ours, theirs, last_event_id)
    frames: list[ChannelEvent] = []
    if reason is not None:
        frames.append(
            state_resync_required(
                now_ms,
                reason=reason,
                detail=detail,
                last_delivered_id=last_event_id,
                earliest_available_id=ring.first,
                start_after=ring.start_after,
            )
        )
    replayed = 0
    last_replayed: int | None = None
    spent = 0
    stopped = False
    for event in ring.after(after):
        # Check `spent` first to avoid encoding an event once the budget is exceeded.
        if last_replayed is not None and (spent > budget or spent + event.size > budget):
            frames.append(
                state_resync_required(
                    now_ms,
                    reason="replay_budget_exceeded",
                    last_delivered_id=last_replayed,
                    earliest_available_id=last_replayed + 1,
                )
            )
            stopped = True
            break
        frames.append(event)
        spent += event.size
        replayed += 1
        last_replayed = event.id
    frames.append(replay_complete(now_ms, replayed=replayed, last_replayed_id=last_replayed))
    return ReplayedFrames(frames, stopped)


def _check_cursor(
    ring: Ring, ours: str, theirs: str | None, last_event_id: int
) -> tuple[int, ResyncReason | None, str | None]:
    """Return the id to replay after, and the resync reason and detail, if any."""
    if theirs is not None and theirs != ours:
        return 0, "epoch_reset", "epoch_mismatch"
    if last_event_id == 0:
        last_event_id = ring.start_after
    if not ring.start_after <= last_event_id <= ring.last:
        return 0, "epoch_reset", None
    # This also covers an empty ring, where first = last + 1.
    if ring.first > last_event_id + 1:
        return last_event_id, "ring_evicted", None
    return last_event_id, None, None
