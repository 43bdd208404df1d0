"""Costs that must not grow from 1,000 to 10,000 clients with a channel each, on Redis."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from bench.baseline import measure_streams
from bench.centrifugo.clients import Clients, Resume, Stream, measure_resume, publish
from bench.centrifugo.servers import prepare, serve
from bench.harness import Benchmark, Figures, Options, Report, compare, measure_cpu_percent

if TYPE_CHECKING:
    from collections.abc import Callable

_TARGETS = {"µs CPU per event": 1.2, "µs CPU per resume": 1.2, "Redis CPU, % of a core": 2}


def _deliver(options: Options, count: int) -> Figures:
    with prepare("tidegate", "redis") as (program, _):
        figures = measure_streams(program, count, options.size(1000, 50), "private", warm_up=True)
    return {"µs CPU per event": figures["µs CPU per delivery"]}


def _resume(_: Options, count: int) -> Figures:
    with serve("tidegate", "redis") as server:
        cpu, redis_cpu = measure_resume(server, count, Resume("own channel", missed=10))
    return {"µs CPU per resume": cpu, "Redis µs per resume": redis_cpu}


def _idle(options: Options, count: int) -> Figures:
    channels = [f"load:{n}" for n in range(count)]
    with serve("tidegate", "redis") as server, Clients(server) as clients:
        publish(server, channels, [0])
        clients.connect([Stream(channel, 1) for channel in channels], lambda stream: stream.opening)
        clients.settle(options.size(10, 0))  # until the channels count as idle
        percent = measure_cpu_percent(server.redis_pid, options.size(15, 1))
    return {"Redis CPU, % of a core": percent}


def _run(scenario: Callable[[Options, int], Figures], options: Options) -> Report:
    sides = {f"{n:,} clients": n for n in (options.size(10_000, 200), options.size(1000, 100))}
    return compare(options, sides, [partial(scenario, options)], _TARGETS)


EVENT = Benchmark("scale_event", "CPU per event by number of clients", partial(_run, _deliver))
RESUME = Benchmark("scale_resume", "CPU per resume by number of clients", partial(_run, _resume))
IDLE = Benchmark("scale_idle", "Redis CPU by number of idle channels", partial(_run, _idle))
