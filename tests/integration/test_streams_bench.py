"""The calculations of bench/streams, and its load client's detection of faults."""

from __future__ import annotations

import asyncio
import json
import math
import re
import shutil
import statistics
import subprocess
from functools import cache
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from bench.harness import Report, render
from bench.streams.competitors import competitors
from bench.streams.figures import (
    Figures,
    Held,
    Ratio,
    figures_of,
    put_further,
    ratio_table,
    rotated,
    tables,
)
from bench.streams.goals import goals
from bench.streams.measure import client_command, measure
from bench.streams.place import Processors
from bench.streams.plan import ALONE, Load, Run, plan, slow_rate, steady, top_streams
from bench.streams.programs import Programs, build
from bench.streams.quote import KEPT, PAGE, table

needs_tools = pytest.mark.skipif(
    shutil.which("gcc") is None or shutil.which("taskset") is None, reason="needs gcc and taskset"
)
pytestmark = pytest.mark.timeout(300)
NOWHERE = Programs(load=Path("load"), floor=Path("floor"), go=Path("go"))


@cache
def built():
    return build(with_go=False)  # compiling Go's library takes minutes on a busy machine


# -- order, ratios, goals ------------------------------------------------------------------------


@given(st.lists(st.text(min_size=1, max_size=3), unique=True, max_size=7), st.integers(0, 50))
def test_a_pass_has_every_server_once(names, one_pass):
    assert sorted(rotated(names, one_pass)) == sorted(names)


def test_rotation_covers_every_server_order():
    names = ["a", "b", "c", "d"]
    before = {
        (first, second)
        for one_pass in range(5)
        for order in [rotated(names, one_pass)]
        for place, first in enumerate(order)
        for second in order[place + 1 :]
    }
    assert before == {(a, b) for a in names for b in names if a != b}


def made(passes, **series):
    figures = Figures(passes=passes)
    for server, values in series.items():
        for one_pass, value in enumerate(values):
            figures.put(server, "k", one_pass, value)
    return figures


def test_ratio_is_the_median_of_pass_ratios():
    # The machine was slow in the second pass, for both.
    figures = made(3, a=[10, 40, 12], b=[20, 80, 20])
    found = figures.ratio(Ratio(("a", "k"), ("b", "k")))
    assert (found.median, found.low, found.high) == (0.5, 0.5, 0.6)


values = st.lists(st.floats(0.001, 1e6) | st.just(math.nan), min_size=5, max_size=5)


@given(values, values)
def test_only_passes_in_which_both_were_measured_count(a, b):
    found = made(5, a=a, b=b).ratio(Ratio(("a", "k"), ("b", "k")))
    ratios = [x / y for x, y in zip(a, b, strict=True) if not math.isnan(x + y)]
    if not ratios:
        assert found is None
    else:
        assert found.median == statistics.median(ratios)
        assert found.low == min(ratios)
        assert found.high == max(ratios)


@given(request=st.floats(10, 10_000), delivery=st.floats(1, 100), streams=st.integers(2, 20_000))
def test_marginal_delivery_cost_excludes_the_publish(request, delivery, streams):
    load = Load(scenario="shared", streams=streams, who={"a": (Run("20000", ""),), "b": ()})
    figures = Figures(passes=2)
    figures.put("a", ALONE, 1, request + delivery)
    for one_pass in (0, 1):
        figures.put("a", f"{load.key}/20000/cpu", one_pass, request / streams + delivery)
        put_further(figures, [load], one_pass)
    unmeasured, further = figures.get("a", f"{load.key}/20000/further")
    assert math.isnan(unmeasured)
    assert further == pytest.approx(delivery, rel=1e-3)


def test_unmeasured_figure_has_no_goal():
    assert Held("it", ("a", "k"), 1.0).goal(Figures(passes=2)) is None
    assert Held("it", Ratio(("a", "k"), ("b", "k")), 1.0).goal(made(1, a=[1])) is None


def test_zero_denominator_gives_no_ratio():
    assert made(1, a=[1], b=[0]).ratio(Ratio(("a", "k"), ("b", "k"))) is None


@pytest.mark.parametrize(
    ("value", "apart", "met"),
    [(0.5, False, True), (0.5, True, False), (1.1, True, True), (0.9, True, True), (1.2, 0, False)],
)
def test_a_goal_bounds_the_median_or_its_distance_from_one(value, apart, met):
    held = Held("it", Ratio(("a", "k"), ("b", "k")), 1.15, apart=bool(apart))
    assert held.goal(made(3, a=[value] * 3, b=[1, 1, 1])).met is met


def test_json_has_null_for_missing_figures():
    figures = made(2, a=[1])
    assert figures.as_json() == {"k": {"a": [1, None]}}
    json.dumps(figures.as_json(), allow_nan=False)


# -- the plan ------------------------------------------------------------------------------------


@given(st.integers(64, 1_000_000), st.booleans())
def test_no_load_exceeds_the_descriptor_limit(open_files, quick):
    for load in plan(open_files=open_files, quick=quick):
        assert load.streams <= top_streams(open_files)


def test_full_plan_covers_the_goals():
    loads = plan(open_files=20_000, quick=False)
    shapes = {(load.scenario, load.streams) for load in loads}
    assert {
        (shape, n) for shape in ("shared", "five", "private") for n in (1000, 10_000, 19_500)
    } < shapes
    assert {load.scenario for load in loads} >= {"heartbeat", "probe", "one-stalled", "evicted"}
    ends = {tuple(sorted(goal.servers)) for goal in goals(loads) if isinstance(goal.of, Ratio)}
    assert {
        (other, "tidegate") for other in ("floor", "nchan", "go", "sse-starlette", "fastapi-sse")
    } <= {pair if pair[-1] == "tidegate" else pair[::-1] for pair in ends}


@pytest.mark.parametrize("quick", [False, True])
def test_every_goal_refers_to_a_measurement(quick):
    loads = plan(open_files=20_000, quick=quick)
    measured = {
        (server, run_key)
        for load in loads
        for server, runs in load.who.items()
        for run_key in [load.key, *(f"{load.key}/{run.name}" for run in runs)]
    }

    def there(server, key):
        return any(
            server == of and key.startswith(f"{prefix}/") and "/" not in key[len(prefix) + 1 :]
            for of, prefix in measured
        ) or re.search(r"/(memory|connect|idle|woken|asleep)/\w+$", key)

    for goal in goals(loads):
        parts = (goal.of.above, goal.of.below) if isinstance(goal.of, Ratio) else (goal.of,)
        assert all(there(*part) for part in parts), goal


@pytest.mark.parametrize("quick", [False, True])
def test_every_server_of_a_load_can_serve_its_shape(quick):
    there = competitors(NOWHERE, 20_000)
    for load in plan(open_files=20_000, quick=quick):
        for name in load.who:
            assert name not in there or load.shape in there[name].urls, (load.key, name)


def test_both_sides_of_a_ratio_run_at_the_same_rate():
    for load in plan(open_files=20_000, quick=False):
        for slow in ("sse-starlette", "fastapi-sse"):
            for run in load.who.get(slow, ()) if load.scenario == "shared" else ():
                assert run.name in {ours.name for ours in load.who["tidegate"]}
                assert run.name == f"{slow_rate(slow, load.streams)}"


def test_steal_time_is_measured():
    before = Processors.now("cpu  100 0 50 800 10 0 20 20 7 0\ncpu0 1 2 3\n")
    after = Processors.now("cpu  150 0 50 830 10 0 20 40 9 0\ncpu0 1 2 3\n")
    assert after.stolen_since(before) == pytest.approx(0.2)
    assert before.stolen_since(before) == 0
    assert 0 <= Processors.now().stolen_since(before) <= 1


def test_steady_rate_counts_deliveries():
    assert steady(1000, 20_000, 6) == Run("20000", "rate=20,events=120")
    assert steady(10_000, 5_000, 8) == Run("5000", "rate=0.5,events=4")
    assert steady(10_000, 1_000, 5, each=True) == Run("1000", "rate=1000,events=5000")


# -- the tables ----------------------------------------------------------------------------------


def test_rows_and_tables_without_figures_are_left_out():
    load = Load(scenario="shared", streams=10, who={"a": (Run("20000", ""),), "b": ()})
    figures = Figures(passes=2)
    figures.put("a", "shared/10/20000/cpu", 0, 12.5)
    figures.put("a", "shared/10/20000/cpu", 1, 13.5)
    (table,) = tables(figures, [load])
    assert len(table.rows) == 1
    text = render(Report(tables=[table]))
    assert "shared 10, a, 20,000/s" in text
    assert "13 (12.5 to 13.5)" in text


def test_the_table_of_ratios_has_the_bound():
    figures = made(1, a=[1], b=[4])
    held = [Held("a over b", Ratio(("a", "k"), ("b", "k")), 0.3), Held("c", ("c", "k"), 1)]
    assert ratio_table(figures, held).rows == [["a over b", 0.25, 0.3]]
    assert ratio_table(figures, []) is None


# -- the load client -----------------------------------------------------------------------------


@pytest.mark.long
@needs_tools
@pytest.mark.parametrize(
    ("template", "becomes"),
    [
        ("/e?c=of{n}", "/e?c=of3"),
        ("{c}{c}-{seq}", "22-1"),
        ('{"data":"{payload}","n":{n}}', '{"data":"xxx","n":3}'),
        ("{x}{ n}{", "{x}{ n}{"),
        ("", ""),
    ],
)
def test_template_expands_only_known_fields(template, becomes):
    command = [str(built().load), "--expand", template]
    done = subprocess.run(command, capture_output=True, text=True, timeout=20, check=True)
    assert done.stdout == becomes + "\n"


@pytest.mark.long
@needs_tools
def test_floor_server_is_measured_and_every_delivery_counted():
    floor = competitors(built(), 1024)["floor"]
    load = Load(
        scenario="shared",
        streams=20,
        who={"floor": (steady(20, 2_000, 0.2), Run("window4", "window=4,events=40"))},
        idle=0.2,
        probe=True,
    )
    figures = figures_of(load, "floor", measure(floor, load, client=built().load, cores=(0, 0)))
    assert figures["shared/20/2000/faults"] == 0
    assert figures["shared/20/window4/faults"] == 0
    assert figures["shared/20/connect/failed"] == 0
    assert figures["shared/20/2000/cpu"] > 0
    assert figures["shared/20/2000/p99"] >= figures["shared/20/2000/p50"] > 0
    assert "shared/20/window4/probe_delay" in figures
    assert "shared/20/memory/kib" in figures


class Unreliable:
    """A server that injects the chosen fault into the second event of a run."""

    def __init__(self, fault):
        self.fault = fault
        self.streams = []
        self.held = b""
        self.events = 0

    async def answer(self, reader, writer):
        try:
            while True:
                head = await reader.readuntil(b"\r\n\r\n")
                if head.startswith(b"GET"):
                    writer.write(b"HTTP/1.1 200 OK\r\nx-app: one\r\n\r\n")
                    self.streams.append(writer)
                    continue
                length = int(re.search(rb"Content-Length: (\d+)", head)[1])
                self.publish(b"data: " + await reader.readexactly(length) + b"\n\n")
                writer.write(b"HTTP/1.1 204 No Content\r\n\r\n")
        except asyncio.IncompleteReadError, ConnectionError:
            return
        finally:
            writer.close()

    def publish(self, frame):
        self.events += 1
        frames = [frame]
        if self.events == 2:
            if self.fault == "lost":
                return
            if self.fault == "dup":
                frames = [frame, frame]
            if self.fault == "reordered":
                self.held = frame
                return
            if self.fault == "cut":
                self.streams.pop().close()
        if self.events == 3 and self.held:
            frames = [frame, self.held]
        for chunk in frames:
            for stream in self.streams:
                # In two pieces: a number may be cut.
                stream.write(chunk[:30])
                stream.write(chunk[30:])


async def checked(fault, *words):
    """Run the load client against an unreliable server, and return the run's record."""
    server = Unreliable(fault)
    listener = await asyncio.start_server(server.answer, "127.0.0.1", 0)
    port = listener.sockets[0].getsockname()[1]
    command = f"--port {port} -n 5 --settle 0 --drain 0.5 --run rate=50,events=6".split()
    async with listener:
        client = await asyncio.create_subprocess_exec(
            str(built().load), *command, *words, stdout=asyncio.subprocess.PIPE
        )
        out, _ = await asyncio.wait_for(client.communicate(), 30)
    return [json.loads(line) for line in out.splitlines()]


FAULTS = ("lost", "gaps", "dup", "closed")


@pytest.mark.long
@needs_tools
@pytest.mark.parametrize(
    ("fault", "seen"),
    [
        ("none", {}),
        ("lost", {"lost": 5, "gaps": 5}),
        ("dup", {"dup": 5}),
        ("reordered", {"lost": 5, "gaps": 5, "dup": 5}),
        ("cut", {"lost": 5, "closed": 1}),
    ],
)
async def test_load_client_detects_faults(fault, seen):
    run = (await checked(fault))[-1]
    assert {name: run[name] for name in FAULTS} == dict.fromkeys(FAULTS, 0) | seen


@pytest.mark.long
@needs_tools
async def test_misrouted_events_are_detected():
    run = (await checked("none", "--private"))[-1]
    assert run["expected"] == 6
    # The first five events are of a stream each, the sixth of the first one again.
    assert run["delivered"] == 6
    assert run["misrouted"] == 6 * 4


@pytest.mark.long
@needs_tools
async def test_missing_header_is_detected():
    assert (await checked("none", "--expect", "x-app: one"))[0]["headless"] == 0
    assert (await checked("none", "--expect", "x-app: two"))[0]["headless"] == 5


def test_client_command_has_shape_runs_and_header():
    there = competitors(NOWHERE, 20_000)
    load = Load(
        scenario="private",
        streams=7,
        shape="private",
        who={"own-fastapi": (Run("a", "rate=1,events=1"), Run("b", "window=1,events=1"))},
    )
    command = client_command(there["own-fastapi"], load, client="load", port=1, pid=2)
    assert command[0] == "load"
    assert command.count("--run") == 2
    assert command[command.index("--path") + 1] == "/events?channel=bench:of{n}"
    assert command[command.index("--expect") + 1] == "x-app: bench"
    assert command[-1] == "--private"


def test_docs_quote_the_stored_run():
    run = json.loads(KEPT.read_text(encoding="utf-8"))
    assert run["passes"] >= 5
    assert f"<!-- figures -->\n{table(run)}<!-- /figures -->\n" in PAGE.read_text(encoding="utf-8")


def test_slow_server_is_quoted_at_lower_rate():
    figures = {
        "shared/1000/20000/cpu": {"tidegate": [1.0, 3.0, None, 2.0]},
        "shared/1000/8000/cpu": {"tidegate": [9.0], "sse-starlette": [120.4]},
    }
    head, _, ours, theirs = table({"figures": figures}).splitlines()
    assert "µs of CPU per delivery" in head
    assert ours.split(" | ")[3] == "2.0"
    assert theirs.split(" | ")[3] == "120"
