"""The soak's rules accept what only looks like a fault, and report the fault itself."""

import json
import random
from collections import Counter

import pytest

from tests.soak import judge
from tests.soak.clients import Reader
from tests.soak.leftovers import find_leftovers, list_limits
from tests.soak.programs import census
from tests.soak.programs.work import is_invalid
from tests.soak.scenarios import SCENARIOS


def find_rising(name, counts):
    return judge.find_rising([{name: count} for count in counts])


@pytest.mark.parametrize(
    ("name", "counts"),
    [
        ("threads", [8] * 10 + [9] * 11),  # a pool has grown once
        ("objects", [5000 + random.Random(n).randrange(2000) for n in range(21)]),  # visits
        ("objects", [5000 + n for n in range(21)]),  # rare code paths
        ("tasks of serve", [40] * 20 + [400]),  # a restart at the end
        ("memory", [10**6 * n for n in range(21)]),  # only reported, because allocators keep it
    ],
)
def test_a_level_count_passes(name, counts):
    assert find_rising(name, counts) == []


@pytest.mark.parametrize(
    ("name", "counts"),
    [
        ("descriptors of other sockets", [20 + n // 3 for n in range(21)]),  # one per restart
        ("objects", [5000 + 90 * n + random.Random(n).randrange(500) for n in range(21)]),
    ],
)
def test_a_rising_count_fails(name, counts):
    assert find_rising(name, counts) == [f"the {name} rose from {counts[0]:,} to {counts[-1]:,}"]


def test_the_rest_must_release_tasks_and_clients():
    before = {"tasks of repeat": 5, "descriptors of clients": 1, "descriptors of other sockets": 3}
    pooled = before | {"tasks of sweep": 1, "descriptors of other sockets": 9}
    assert judge.find_unreleased(before, pooled) == []
    for name in "tasks of repeat", "tasks of sweep", "descriptors of clients":
        (fault,) = judge.find_unreleased(before, pooled | {name: pooled[name] + 1})
        assert name in fault


def test_the_census_sees_strings_in_a_dict_that_the_collector_ignores():
    leak = {str(n): str(n) for n in range(census.LARGE + 7)}
    holder = [leak]
    sizes = {id(item): len(item) for item in census.find_objects() if type(item) is dict}
    assert sizes[id(holder[0])] == census.LARGE + 7


def test_a_store_may_keep_only_what_is_listed():
    limits = list_limits(SCENARIOS["live-sqlite"], Counter({"dead letters": 3}), 1)
    listed = Counter({"rows of tidegate_outbox_handler": 5, "rows of tidegate_outbox": 3})
    assert find_leftovers(listed, limits) == []
    for name in [*listed, "rows of tidegate_outbox_history"]:
        (fault,) = find_leftovers(listed + Counter([name]), limits)
        assert name in fault


def test_only_an_invalid_order_may_lack_its_job():
    invalid = next(filter(is_invalid, map(str, range(1000))))
    calls = [("a", "mail"), ("a", "mail"), ("a", "bill")]
    tally = judge.count_jobs(["a", invalid], calls, ["mail", "bill"])
    assert judge.find_counted_faults(tally) == []
    tally = judge.count_jobs(["a", "b"], [*calls, ("a", "bill")], ["mail", "bill"])
    assert judge.find_counted_faults(tally) == ["2 lost jobs", "1 repeated transactions"]


def step(n):
    return {"event": "step", "data": json.dumps({"n": n})}


@pytest.mark.parametrize(
    ("frames", "faults"),
    [
        ([step(1), step(2), step(3)], []),
        ([step(1), {"event": "state_resync_required"}, step(3)], []),
        ([step(1), step(3)], ["1 gaps"]),
        ([{"event": "state_resync_required"}, step(2), step(4)], ["1 gaps"]),
        ([step(1), {"event": "run_finished"}], ["1 gaps"]),
        ([step(1), {"event": "session_closed"}], ["1 gaps"]),
        ([step(1), step(1)], ["1 duplicates"]),
    ],
)
def test_a_reader_may_skip_events_only_after_a_resync(frames, faults):
    reader = Reader(5, stays=True)
    tally = Counter(map(reader.receive, frames)) + Counter(resumes=100)
    assert judge.find_counted_faults(tally) == faults


def test_frequent_resyncs_fail():
    (fault,) = judge.find_counted_faults(Counter({"resumes": 100, "other resyncs": 2}))
    assert "2 resyncs" in fault
