"""Publishing over HTTP, beside a minimal Python server and nchan."""

from __future__ import annotations

import subprocess
import sys
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path

import httpx

from bench.baseline import at_commit, find_tidegate, measure_streams, select_cores
from bench.harness import (
    Benchmark,
    Goal,
    Options,
    Report,
    Summary,
    Table,
    interleave,
    read_cpu_seconds,
)
from bench.streams.competitors import Competitor, competitors
from bench.streams.measure import MeasureFailed, run_server
from bench.streams.place import raise_open_files
from bench.streams.programs import build
from tests.support.redis_servers import redis_server

_HERE = Path(__file__).parent
_KEY = "the-api-key-of-a-benchmark-is-no-secret"
_AUTHORIZATION = (f"Authorization: Bearer {_KEY}",)
_SINGLE, _BATCH, _WIDE = "1 per request", "100 per request", "100 per request, 100,000 channels"
_LOADS = {_SINGLE: (1, 1000), _BATCH: (100, 1000), _WIDE: (100, 100_000)}
"""Events per request and number of channels."""


def _configure(server: Competitor, broker: str, *, key: bool) -> Competitor:
    def command(port: int, folder: Path) -> list[str]:
        words = [word for word in server.command(port, folder) if not (key and word == "--dev")]
        return [*words, "--broker", broker.format(folder=folder, port=port)]

    return replace(
        server,
        name=broker.partition(":")[0] + ", API key" * key,
        command=command,
        urls={"private": replace(server.urls["private"], credentials=_AUTHORIZATION * key)},
        environment={"TIDEGATE__ACCESS__API_KEYS": _KEY} if key else {},
    )


def publish(
    server: Competitor,
    port: int,
    pid: int,
    batch: int,
    channels: int,
    seconds: float = 1,
    *,
    connections: int | None = None,
) -> tuple[float, float, float]:
    """Saturate the server. Return the events, their rate and the µs of CPU for each."""
    if connections is None:
        connections = 32 if batch == 1 else 8
    command = [
        *("taskset", "-c", str(select_cores()[1]), "wrk", "-t1", f"-d{seconds}"),
        *(f"-c{connections}", "-s", str(_HERE / "load.lua")),
        *(f"-H{header}" for header in server.urls["private"].credentials),
        *(f"http://127.0.0.1:{port}", "--", server.name, str(batch), str(channels)),
    ]
    before = read_cpu_seconds(pid)
    output = subprocess.check_output(command, text=True, timeout=60)
    events, seconds, failures = map(float, output.split()[-3:])
    if failures or not events:
        raise MeasureFailed(f"publishing to {server.name} failed: {output}")
    return events, events / seconds, 1e6 * (read_cpu_seconds(pid) - before) / events


def _create_channels(port: int, count: int) -> None:
    """Publish once to each channel, which the warm-up pass is too short to do."""
    with httpx.Client(base_url=f"http://127.0.0.1:{port}", timeout=60, trust_env=False) as client:
        for first in range(1, count, 1000):
            names = [f"load:{number}" for number in range(first, first + 1000)]
            client.post("/v1/publish", json={"channels": names, "type": "tick"}).raise_for_status()


def _saturate(
    cases: list[tuple[Competitor, str]], options: Options
) -> tuple[Table, dict[str, list[float]]]:
    """Run each load on its own server. Return a table and each pass's CPU time per event."""
    with ExitStack() as stack:
        runs = {}
        for server, load in cases:
            port, pid = stack.enter_context(run_server(server, select_cores()[0]))
            if load == _WIDE:
                _create_channels(port, _LOADS[load][1])
            runs[f"{server.name}: {load}"] = partial(publish, server, port, pid, *_LOADS[load])
        samples = interleave(runs, passes=options.passes, warm_up=not options.quick)
    cpu = {name: [used for _, _, used in passes] for name, passes in samples.items()}
    rows = [
        (name, Summary.of([rate for _, rate, _ in passes]), Summary.of(cpu[name]))
        for name, passes in samples.items()
    ]
    return Table("No subscribers", ["", "events/s", "µs CPU per event"], rows), cpu


def _deliver(servers: list[Competitor], options: Options) -> tuple[Table, dict[str, list[float]]]:
    count = options.size(1000, 100)
    runs = {one.name: partial(measure_streams, one, count, count, "private") for one in servers}
    samples = interleave(runs, passes=options.passes, warm_up=False)
    cpu = {name: [one["µs CPU per delivery"] for one in samples[name]] for name in runs}
    title = f"One subscriber per channel at {count:,} events/s"
    rows = [(name, Summary.of(passes)) for name, passes in cpu.items()]
    return Table(title, ["", "µs CPU per event"], rows), cpu


def _run_targets(options: Options) -> Report:
    tidegate = find_tidegate()
    memory, keyed = (_configure(tidegate, "memory:", key=key) for key in (False, True))
    program = [sys.executable, str(_HERE / "minimal.py")]
    minimal = replace(tidegate, name="minimal", command=lambda port, _: [*program, str(port)])
    earlier = [at_commit(tidegate, options.baseline)] if options.baseline else []
    cases = [
        (one, load) for load in (_SINGLE, _BATCH) for one in (minimal, memory, keyed, *earlier)
    ]
    rates, cpu = _saturate([*cases, (memory, _WIDE)], options)
    deliveries, delivery_cpu = _deliver([memory, *earlier], options)
    cpu |= {f"{name}: one subscriber": passes for name, passes in delivery_cpu.items()}
    limits = [
        (f"memory: {_SINGLE}", f"minimal: {_SINGLE}", 2.0),
        (f"memory: {_BATCH}", f"minimal: {_BATCH}", 2.0),
        (f"memory, API key: {_SINGLE}", f"memory: {_SINGLE}", 1.1),
        (f"memory: {_WIDE}", f"memory: {_BATCH}", 1.25),
        *(("memory: one subscriber", f"{one.name}: one subscriber", 0.5) for one in earlier),
    ]
    goals = [
        Goal(f"CPU of ({one}) / ({other})", Summary.of_ratios(cpu[one], cpu[other]).median, limit)
        for one, other, limit in limits
    ]
    return Report([rates, deliveries], goals)


def _run_brokers(options: Options) -> Report:
    found = competitors(build(with_go=False), raise_open_files())
    nchan = [found["nchan"]] if "nchan" in found else []
    with redis_server() as redis:
        servers = [
            _configure(found["tidegate"], broker, key=key)
            for broker in ("sqlite:///{folder}/history.sqlite", redis.url + "?prefix=p{port}")
            for key in (False, True)
        ]
        cases = [(one, _SINGLE) for one in nchan + servers] + [(one, _BATCH) for one in servers]
        rates, _ = _saturate(cases, options)
        keyed = _configure(found["tidegate"], "memory:", key=True)
        deliveries, _ = _deliver([*nchan, keyed, *servers], options)
    return Report([rates, deliveries], notes=["CPU time excludes Redis. nchan has no batches."])


TARGETS = Benchmark("publish", "HTTP publishing to memory, beside a minimal server", _run_targets)
BROKERS = Benchmark("publish_brokers", "HTTP publishing to SQLite, Redis and nchan", _run_brokers)
