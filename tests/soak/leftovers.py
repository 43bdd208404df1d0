"""What the stores may keep after the retentions. The manual lists it under "What grows"."""

import re

from tests.soak.programs.work import STREAM_LENGTH
from tests.soak.shortened import DAY

# Bookkeeping whose size depends only on the deployment: two nodes, and their handlers or groups.
FIXED = {
    r"files": 6,
    r"rows of tidegate_(\w+_)?schema": 2,
    r"rows of tidegate_outbox_(target|relay)": 2,
    r"rows of tidegate_outbox_handler": 5,
    r"rows of tidegate_broker_state": 5,
    r"rows of tidegate_broker_node": 2,
    r"rows of the history file's (birth_v1|values_v1)": 1,
    r"rows of the history file's (nodes_v1|sqlite_sequence)": 2,
    r"rows of the history file's checkpoints_v1": 3,
    r"keys tidegate:(\{\*\}|events:):(format|checkpoints|streams|stopped|dead)": 1,
    r"keys tidegate:\{cluster\}:v1:(nodes|revocations|revocation-log|revocation-times)": 1,
    r"keys tidegate:events:(tidegate-dlq\.)?order\.(paid|audited)": 1,
    r"entries of tidegate:(\{\*\}|events:):checkpoints": 2,
    r"entries of tidegate:\{cluster\}:v1:nodes": 2,
    r"entries of tidegate:events::streams": 3,
    r"entries of tidegate:events::stopped": 9,  # three groups' patterns, starts and joins
    r"groups of tidegate:events:order\.paid": 2,
    r"consumers of tidegate:events:order\.paid": 4,
    r"(groups|consumers) of tidegate:events:order\.audited": 1,
    r"messages of KV_tidegate_cluster": 2,
    r"messages of KV_tidegate_attempts": 16,  # written at the start
    r"messages of tidegate_channels": 1,
    r"consumers of tidegate_events": 3,
}
LIVE_CLAIMS = 9


def list_limits(scenario, tally, rate):
    """Return the most that may be left, by a pattern for the names of a store's counts."""
    visits_per_day = rate * DAY
    limits = FIXED | {
        r"rows of tidegate_outbox_claim": LIVE_CLAIMS + 2 * tally["kills"],
        # The limit of a stream's length is approximate.
        r"entries of tidegate:events:order\.paid|messages of tidegate_events": 2 * STREAM_LENGTH,
        # One visit in ten revokes for a day, and the next revocation deletes those that lapsed.
        r"entries of tidegate:\{cluster\}:v1:revocation(s|-times)": int(0.2 * visits_per_day) + 20,
        r"entries of tidegate:\{cluster\}:v1:revocation-log": 1000,
    }
    for name in scenario.dead_letters:
        limits[re.escape(name)] = tally["dead letters"]
    if scenario.writers_prune:  # a day's events, and two of the pruning's steps
        limits["rows of tidegate_outbox_history"] = int(2 * visits_per_day + DAY) + 128
    return limits


def find_leftovers(counts, limits):
    """Return a fault for each thing that is not listed, or exceeds its limit."""
    faults = []
    for name, count in sorted(counts.items()):
        limit = next((most for pattern, most in limits.items() if re.fullmatch(pattern, name)), 0)
        if count > limit:
            faults.append(f"{count:,} {name} are left, and at most {limit:,} may be")
    return faults
