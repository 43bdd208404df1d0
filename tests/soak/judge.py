"""The rules that turn a soak's counts into faults."""

from collections import Counter
from statistics import median

from tests.soak.programs.work import is_invalid

FAULTS = [
    *("gaps", "duplicates", "failed runs", "failed visits", "skipped visits"),
    *("lost jobs", "repeated transactions", "crashes"),
]
MIN_SAMPLES = 9
RESOURCES = ("tasks", "threads", "descriptors")
TOLERATED_OBJECTS = 25  # a few come with each rare code path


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
        tolerance = 0 if name.startswith(RESOURCES) else TOLERATED_OBJECTS
        if median(first) < median(middle) < median(last) and min(last) > max(first) + tolerance:
            faults.append(f"the {name} rose from {counts[0]:,} to {counts[-1]:,}")
    return faults


def find_unreleased(before, after):
    """Compare the censuses before the load and after the rest, which no visit disturbs."""
    faults = []
    for name, count in sorted(after.items()):
        if name == "descriptors of clients":
            limit = 1  # the listening socket
        elif name.startswith("tasks"):
            limit = max(before.get(name, 0), 1)  # a periodic job may be running
        else:
            continue  # pools of threads and connections grow under load
        if count > limit:
            faults.append(f"{count} {name} are left, and at most {limit} may be")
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
    faults = [f"{tally[name]:,} {name}" for name in FAULTS if tally[name]]
    if tally["other resyncs"] > tally["resumes"] / 100:  # resyncs would hide every gap
        faults.append(f"{tally['other resyncs']:,} resyncs within the history's time")
    return faults
