"""What the figures are held against."""

from __future__ import annotations

from typing import TYPE_CHECKING

from bench.streams.figures import Held, Ratio
from bench.streams.plan import slow_rate

if TYPE_CHECKING:
    from collections.abc import Sequence

    from bench.streams.plan import Load


_KIB = {"shared": 1.25, "five": 2.0, "private": 3.0}
_TO_OTHERS = (
    # What the run is called, of whom, over whom, at most.
    ("20000", "tidegate", "floor", 1.35),
    ("20000", "tidegate", "nchan", 0.85),
    ("20000", "tidegate", "go", 0.75),
    ("window8", "tidegate", "nchan", 0.6),
)


def goals(loads: Sequence[Load]) -> list[Held]:
    """Those that the loads can show something about."""
    found: list[Held] = []
    for load in loads:
        found += _memory(load)
        if load.scenario == "shared":
            found += _shared(load)
        found += _runs(load)
        found += _special(load)
    return found


def _memory(load: Load) -> list[Held]:
    # Of few streams, what a page more or less is of each would be measured.
    if load.scenario not in _KIB or load.streams < 10_000:
        return []
    what = f"KiB of an idle stream, {load.scenario}, {load.streams:,} streams"
    return [
        Held(f"{what}: {server}", (server, f"{load.key}/memory/kib"), _KIB[load.scenario])
        for server in ("tidegate", "tidegate-jwt")
        if server in load.who
    ]


def _shared(load: Load) -> list[Held]:
    key, at = load.key, f"{load.streams:,} streams"
    runs = {run.name for run in load.who["tidegate"]}
    found = [
        Held(
            f"CPU per delivery, {_words(run)}, {at}: {who} over {other}",
            Ratio((who, f"{key}/{run}/cpu"), (other, f"{key}/{run}/cpu")),
            most,
        )
        for run, who, other, most in _TO_OTHERS
        if run in runs and other in load.who
    ]
    for other, most in (("sse-starlette", 0.25), ("fastapi-sse", 0.05)):
        rate = slow_rate(other, load.streams)
        if rate is not None and other in load.who and "20000" in runs:
            found.append(
                Held(
                    f"CPU per delivery, 20,000/s, {at}: tidegate over {other} at {rate:,}/s",
                    Ratio(("tidegate", f"{key}/20000/cpu"), (other, f"{key}/{rate}/cpu")),
                    most,
                )
            )
    rate = slow_rate("sse-starlette", load.streams)
    if rate is not None and "sse-starlette" in load.who and "tidegate-asgi" in load.who and runs:
        found.append(
            Held(
                f"CPU per delivery, both at {rate:,}/s, {at}: tidegate-asgi over sse-starlette",
                Ratio(
                    ("tidegate-asgi", f"{key}/{rate}/cpu"), ("sse-starlette", f"{key}/{rate}/cpu")
                ),
                0.6,
            )
        )
    if "20000" in runs and "nchan" in load.who:
        found.append(
            Held(
                f"p99 at 20,000/s, {at}: tidegate over nchan",
                Ratio(("tidegate", f"{key}/20000/p99"), ("nchan", f"{key}/20000/p99")),
                1.0,
            )
        )
    if "sse-starlette" in load.who:
        found.append(
            Held(
                f"CPU per accepted stream, {at}: tidegate over sse-starlette",
                Ratio(("tidegate", f"{key}/connect/us"), ("sse-starlette", f"{key}/connect/us")),
                0.2,
            )
        )
    if "20000" in runs and "own-fastapi" in load.who:
        found += [
            Held(
                f"{what}, 20,000/s, {at}: own-fastapi and tidegate, how far apart",
                Ratio(
                    ("own-fastapi", f"{key}/20000/{figure}"), ("tidegate", f"{key}/20000/{figure}")
                ),
                1.15,
                apart=True,
            )
            for what, figure in (
                ("CPU per delivery", "cpu"),
                ("CPU per delivery without publishing", "further"),
            )
        ]
    return found


def _runs(load: Load) -> list[Held]:
    at = f"{load.scenario}, {load.streams:,} streams"
    return [
        Held(
            f"events lost, doubled, out of order or misrouted, {at}, {_words(run.name)}: {server}",
            (server, f"{load.key}/{run.name}/faults"),
            0,
        )
        for server in ("tidegate", "tidegate-jwt", "tidegate-asgi", "own-fastapi")
        for run in load.who.get(server, ())
    ]


def _special(load: Load) -> list[Held]:
    key, at = load.key, f"{load.streams:,} streams"
    if load.scenario == "heartbeat":
        what = f"part of a core that heartbeats take, {at}"
        return [Held(what, ("tidegate", f"{key}/idle/cpu"), 0.05)]
    if load.scenario == "probe":
        what = f"ms that a sweep delays other work by, p99, {at}"
        return [Held(what, ("tidegate", f"{key}/sweeps/probe_delay"), 5.0)]
    if load.scenario == "one-stalled":
        without = f"all-read/{load.streams}/steady/p99"
        what = f"p99 of the others beside one stalled reader, {at}: over that without"
        return [Held(what, Ratio(("tidegate", f"{key}/steady/p99"), ("tidegate", without)), 1.25)]
    if load.scenario == "evicted":
        return [
            Held(f"{what}, of {of}", ("tidegate", f"{key}/{name}"), 0)
            for what, of, name in (
                ("woken readers that saw no warning", load.wake, "woken/unwarned"),
                ("woken readers that saw no eviction", load.wake, "woken/unevicted"),
                (
                    "sleeping readers that were not reset",
                    load.stall - load.wake,
                    "asleep/not_reset",
                ),
            )
        ]
    return []


def _words(run: str) -> str:
    return f"{int(run):,}/s" if run.isdigit() else run.replace("window", "saturated, window ")
