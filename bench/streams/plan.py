"""What is measured: scenarios, with how many streams, of which servers, at which rates."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Mapping


ALONE = "alone/1/events/cpu"
"""CPU of an event with a single stream: nearly all of it is the request that publishes it."""

_SLOW: Mapping[str, Mapping[int, int]] = {
    # What each holds on one core without a growing backlog, deliveries/s by number of streams.
    "sse-starlette": {1_000: 8_000, 10_000: 5_000},
    "fastapi-sse": {1_000: 1_500},
}
_EVENTS = 8
"""The fewest events of a run at a slow rate."""
_RATE = 20_000
_SLOW_ELSE = 1_500
_MOST = 19_500
_SPARE = 400
"""Descriptors of a server and of the client for other things than streams."""


def slow_rate(server: str, streams: int) -> int | None:
    """The deliveries/s at which a server is measured that does not hold the full rate; or None."""
    rates = _SLOW.get(server)
    return None if rates is None else rates.get(streams, _SLOW_ELSE)


@dataclass(frozen=True)
class Run:
    """One run of the load client.

    Attributes:
        name: what its figures are called.
        spec: for ``--run``.
    """

    name: str
    spec: str


@dataclass(frozen=True)
class Load:
    """One start of a server and of the load client.

    Attributes:
        scenario: what its figures are called.
        streams: how many are opened.
        who: the servers, and the runs of each behind the idle time.
        shape: one of `bench.streams.competitors.SHAPES`.
        idle: seconds before the memory is measured.
        payload: bytes of an event.
        stall: streams that do not read.
        wake: how many of those read on at the end.
        patience: seconds to wait for their end; 0: nothing is reported of them.
        again: how often all streams are closed and opened anew at the end.
        probe: whether small requests are made meanwhile.
        environment: for the server.
    """

    scenario: str
    streams: int
    who: Mapping[str, tuple[Run, ...]]
    shape: str = "shared"
    idle: float = 2.0
    payload: int = 200
    stall: int = 0
    wake: int = 0
    patience: float = 0.0
    again: int = 0
    probe: bool = False
    environment: Mapping[str, str] = field(default_factory=dict)

    @property
    def key(self) -> str:
        """Where its figures stand: ``scenario/streams``."""
        return f"{self.scenario}/{self.streams}"


def top_streams(open_files: int) -> int:
    """How many streams a process can have under its limit of open files; at most 19,500."""
    return max(0, min(_MOST, open_files - _SPARE))


def steady(streams: int, per_second: int, seconds: float, *, each: bool = False) -> Run:
    """An open loop of so many deliveries a second.

    Args:
        streams: that each event goes to, unless ``each``.
        per_second: deliveries a second.
        seconds: for about so long; at least 2 events.
        each: every event is for one stream alone.
    """
    rate = per_second if each else per_second / streams
    events = max(2, round(rate * seconds))
    return Run(name=f"{per_second}", spec=f"rate={rate:g},events={events}")


def _saturated(window: int, events: int) -> Run:
    return Run(name=f"window{window}", spec=f"window={window},events={events}")


def plan(*, open_files: int, quick: bool) -> list[Load]:
    """Every load, in the order of a pass; those for which there are too few descriptors are out."""
    loads = _quick() if quick else _full(top_streams(open_files))
    return [load for load in loads if 0 < load.streams <= open_files - _SPARE]


def _full(top: int) -> list[Load]:
    loads = [_shared(1_000, window=True, seconds=4), _shared(10_000, window=False, seconds=6)]
    if top > 10_000:
        loads.append(Load(scenario="shared", streams=top, who={"tidegate": (), "tidegate-jwt": ()}))
    for streams in (1_000, 10_000, top):
        if streams < 1_000 or (streams == top and top <= 10_000):
            continue
        fast = () if streams == top else (steady(streams, _RATE, 4),)
        slow = () if streams == top else (steady(streams, 1_000, 4, each=True),)
        signed: dict[str, tuple[Run, ...]] = {"tidegate-jwt": ()} if streams == 10_000 else {}
        loads.append(
            Load(
                scenario="five",
                streams=streams,
                shape="five",
                who={"tidegate": fast, **signed},
            )
        )
        loads.append(
            Load(
                scenario="private",
                streams=streams,
                shape="private",
                who={"tidegate": slow, **signed},
            )
        )
    # As many events a second as 1,000 streams get.
    events = (Run("events", "rate=20,events=100"),)
    one = {"tidegate": events, "own-fastapi": events}
    loads.append(Load(scenario="alone", streams=1, who=one, idle=0.5))
    # Two heartbeats of each stream at the default of 15 s.
    loads.append(Load(scenario="heartbeat", streams=10_000, who={"tidegate": ()}, idle=31))
    sweeps = (Run("sweeps", "window=2,events=100"),)
    loads.append(Load(scenario="probe", streams=10_000, who={"tidegate": sweeps}, probe=True))
    loads += _stalled(10_000, rate=2, events=16)
    loads.append(_evicted(streams=200, wake=20, asleep=50))
    return loads


def _quick() -> list[Load]:
    shared = _shared(500, window=True, seconds=2, rate=10_000, idle=1.5, saturated=60_000)
    tick = (steady(500, 10_000, 2),)
    return [
        shared,
        Load(scenario="five", streams=500, shape="five", who={"tidegate": tick}, idle=1.5),
        Load(
            scenario="private",
            streams=500,
            shape="private",
            who={"tidegate": (steady(500, 500, 2, each=True),)},
            idle=1.5,
        ),
        Load(
            scenario="heartbeat",
            streams=500,
            who={"tidegate": ()},
            idle=4.5,
            environment={"TIDEGATE__GATEWAY__HEARTBEAT": "2s"},
        ),
        Load(
            scenario="probe",
            streams=500,
            who={"tidegate": (Run("sweeps", "window=2,events=400"),)},
            probe=True,
            idle=1.5,
        ),
        *_stalled(500, rate=10, events=20),
        _evicted(streams=50, wake=4, asleep=4),
    ]


def _shared(
    streams: int,
    *,
    window: bool,
    seconds: float,
    rate: int = _RATE,
    idle: float = 2.0,
    saturated: int = 300_000,
) -> Load:
    """One channel for all: everybody, at the full rate and beside the slow ones at theirs."""
    slow = {
        # An event in two seconds may be: some have garbage to collect behind them, others not.
        name: steady(streams, rate_of_it, max(seconds, _EVENTS * streams / rate_of_it))
        for name in _SLOW
        if (rate_of_it := slow_rate(name, streams)) is not None
        # It takes 40 s to open 10,000, and hardly delivers to them.
        if name != "fastapi-sse" or streams < 10_000
    }
    full = (
        steady(streams, rate, seconds),
        *((_saturated(8, max(100, saturated // streams)),) if window else ()),
    )
    # No goal has these: they tell what a slower rate costs.
    theirs = sorted({int(run.name) for run in slow.values()})
    ours = (*full, *(steady(streams, per_second, seconds) for per_second in theirs))
    who = {
        "tidegate": ours,
        "tidegate-jwt": full[:1],
        "tidegate-asgi": (*full, slow["sse-starlette"]),
        "own-fastapi": full,
        "sse-starlette": (slow["sse-starlette"],),
        "nchan": full,
        "go": full,
        # Also at the rate of the slowest: what any server at all needs then.
        "floor": (*full, slow["fastapi-sse"]) if "fastapi-sse" in slow else full,
    }
    if streams < 10_000:
        # Of 10,000 it lets 4,096 in, and the others wait for three minutes.
        who["granian"] = full
    if "fastapi-sse" in slow:
        who["fastapi-sse"] = (slow["fastapi-sse"],)
    # Opening 1,000 takes a tenth of a second: what else the machine did then would be measured.
    again = 4 if streams < 10_000 else 0
    return Load(scenario="shared", streams=streams, who=who, idle=idle, again=again)


def _stalled(streams: int, *, rate: float, events: int) -> list[Load]:
    """The same twice, with one reader that stands still and without.

    Behind 40 events of 4 kB its socket is full: it stands still in the run that counts.
    """
    runs = (Run("fill", "window=1,events=40"), Run("steady", f"rate={rate:g},events={events}"))
    return [
        Load(
            scenario=name,
            streams=streams,
            who={"tidegate": runs},
            payload=4_000,
            stall=stall,
            # Else the client would not wait, and the memory is not told.
            idle=1.0,
        )
        for name, stall in (("all-read", 0), ("one-stalled", 1))
    ]


def _evicted(*, streams: int, wake: int, asleep: int) -> Load:
    """Readers that stand still under big events, until the server has had enough of them.

    That is at 2 MiB, some 110 events; those that wake do so soon after, while the last frame can
    still be written to them.
    """
    return Load(
        scenario="evicted",
        streams=streams,
        who={"tidegate": (Run("big", "rate=50,events=130"),)},
        payload=20_000,
        stall=wake + asleep,
        wake=wake,
        patience=45.0,
        idle=1.0,
    )
