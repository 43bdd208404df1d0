"""The rules that turn a soak's counts into faults."""

from collections import Counter
from statistics import median

from tests.soak.programs.work import is_invalid

FAULTS = [
    *("gaps", "duplicates", "failed runs", "failed visits"),
    *("lost jobs", "repeated transactions", "crashes"),
]
MIN_SAMPLES = 9
# A task, thread or descriptor has no tolerance. A few objects come with each rare code path.
RESOURCES = {"tasks", "threads", "descriptors"}
TOLERATED_OBJECTS = 25


def find_rising(censuses):
    """Return a fault for each count that keeps rising. The caches must be full throughout.

    Visits in progress add noise, and a pool may grow once. So a count rises only if its median
    rises from each third of the censuses to the next, and the last third exceeds all of the first.
    """
    assert len(censuses) >= MIN_SAMPLES
    third = len(censuses) // 3
    faults = []
    for name in sorted(censuses[-1].keys() - {"memory"}):
        counts = [census.get(name, 0) for census in censuses]
        first = counts[:third]
        middle = counts[third:-third]
        last = counts[-third:]
        tolerance = 0 if name in RESOURCES else TOLERATED_OBJECTS
        if median(first) < median(middle) < median(last) and min(last) > max(first) + tolerance:
            faults.append(f"the {name} rose from {counts[0]:,} to {counts[-1]:,}")
    return faults


def count_jobs(orders, calls, handlers):
    """Compare the committed orders with the pairs of order and handler that have finished."""
    finished = Counter(calls)
    found = Counter()
    for handler in handlers:
        for order in orders:
            found["jobs"] += 1
            if is_invalid(order):
                found["dead letters"] += 1
            elif not finished[order, handler]:
                found["lost jobs"] += 1
            # Only "bill" writes in the inbox's transaction. The others may repeat after a kill.
            if finished[order, handler] > 1:
                found["repeated transactions" if handler == "bill" else "repeated jobs"] += 1
    return found


def find_counted_faults(tally):
    return [f"{tally[name]:,} {name}" for name in FAULTS if tally[name]]
