"""Tidegate beside Centrifugo. Each scenario has a fresh server, and events have 200 bytes."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from bench.baseline import at_commit, measure_phases, measure_streams
from bench.centrifugo.clients import Resume, measure_resume
from bench.centrifugo.outbox import (
    measure_after_silence,
    measure_notified,
    measure_other_keys,
    measure_outbox,
    measure_polled,
)
from bench.centrifugo.servers import build_jwt_settings, on_client_core, prepare, serve
from bench.harness import Benchmark, Figures, Options, Report, compare, read_cpu_seconds
from bench.publish import publish
from bench.streams.plan import Load, Run, steady
from tests.support.databases import postgres_server

if TYPE_CHECKING:
    from collections.abc import Callable

_SIDES = {"Tidegate": "tidegate", "Centrifugo": "centrifugo"}
_BROKERS = ("redis", "memory")
_RESUMES = (
    Resume("own channel", missed=10),
    Resume("shared channel", missed=10, is_shared=True),
    # After a deploy, most clients have missed nothing.
    Resume("nothing missed", missed=0),
    Resume("nothing missed, JWT", missed=0, has_token=True),
)


def _run_publish(options: Options) -> Report:
    def saturate(broker: str, batch: int, connections: int, name: str) -> Figures:
        row = f"{broker}, single on {connections}" if batch == 1 else f"{broker}, batched"
        with serve(name, broker) as server:
            before = server.redis_pid and read_cpu_seconds(server.redis_pid)
            arguments = server.program, server.port, server.pid, batch, 1000, options.size(4, 1)
            events, rate, cpu = publish(*arguments, connections=connections)
            figures = {f"{row}, events/s": rate, f"{row}, % of the server's core": cpu * rate / 1e4}
            figures[f"{row}, µs CPU per event"] = cpu
            if server.redis_pid:
                used = read_cpu_seconds(server.redis_pid) - before
                figures[f"{row}, Redis µs per event"] = 1e6 * used / events
        return figures

    loads = [("redis", 1, connections) for connections in (1, 32, 128)]
    loads += [("redis", 100, 8), ("memory", 1, 32), ("memory", 100, 8)]
    scenarios = [partial(saturate, *load) for load in loads]
    targets = {
        "redis, single on 32, µs CPU per event": 1.1,
        "redis, single on 128, µs CPU per event": 1.1,
        "redis, single on 128, events/s": 1,
        "redis, batched, events/s": 1.1,
    }
    return compare(options, _SIDES, scenarios, targets)


def _run_unicast(options: Options) -> Report:
    def deliver(broker: str, name: str) -> Figures:
        count = options.size(1000, 50)
        with prepare(name, broker) as (program, _):
            figures = measure_streams(program, count, count, "private", warm_up=True)
        return {f"{broker}, µs CPU per event": figures["µs CPU per delivery"]}

    scenarios = [partial(deliver, broker) for broker in _BROKERS]
    targets = {"redis, µs CPU per event": 1.1, "memory, µs CPU per event": 1}
    return compare(options, _SIDES, scenarios, targets)


def _run_tail(options: Options) -> Report:
    def deliver(streams: int, rate: int, seconds: int, name: str) -> Figures:
        # The one publisher waits for each response, so a higher rate would measure its queue.
        warm_up = Run("warm-up", "window=8,events=1000")
        runs = warm_up, steady(streams, rate, options.size(seconds, 1), each=True)
        is_baseline = name == options.baseline
        with prepare("tidegate" if is_baseline else name, "redis") as (program, _):
            server = at_commit(program, name) if is_baseline else program
            load = Load("tail", streams, {server.name: runs}, "private", idle=options.size(4, 1))
            result = measure_phases(server, load)["run"]
        return {
            f"{streams:,} streams, p50 in ms": result["lat_ms"]["p50"],
            f"{streams:,} streams, p99 in ms": result["lat_ms"]["p99"],
            f"{streams:,} streams, µs CPU per event": result["cpu_s_per_million"],
        }

    sides = dict(_SIDES)
    if options.baseline:
        sides[options.baseline] = options.baseline
    scenarios = [
        partial(deliver, options.size(10_000, 500), 500, 30),
        partial(deliver, options.size(1000, 50), 400, 8),
    ]
    return compare(options, sides, scenarios, {"10,000 streams, p99 in ms": 5})


def _run_fanout(options: Options) -> Report:
    def deliver(name: str) -> Figures:
        count = options.size(5000, 200)
        with prepare(name, "memory") as (program, _):
            return measure_streams(program, count, 3 * count, "shared", warm_up=True)

    return compare(options, _SIDES, [deliver], {})


def _run_resume(options: Options) -> Report:
    def resume(broker: str, case: Resume, name: str) -> Figures:
        settings = build_jwt_settings(name) if case.has_token else None
        with serve(name, broker, settings) as server:
            costs = measure_resume(server, options.size(2000, 120), case)
        rows = [f"{broker}, {case.name}, {unit}" for unit in ("µs CPU", "Redis µs")]
        return dict(zip(rows, costs, strict=False))

    scenarios = [partial(resume, broker, case) for broker in _BROKERS for case in _RESUMES]
    targets = {
        "redis, own channel, µs CPU": 1.3,
        "redis, shared channel, µs CPU": 1,
        "memory, own channel, µs CPU": 1.3,
    }
    return compare(options, _SIDES, scenarios, targets)


def _run_outbox(setup: str, options: Options) -> Report:
    targets = {
        "1,000 channels, events/s": 1,
        "one channel, events/s": 2,
        "ms added to the transaction": 1,
    }
    with on_client_core(), postgres_server(durable=True) as postgres:
        scenario = partial(measure_outbox, postgres, options)
        return compare(options, _SIDES | {"Tidegate": setup}, [scenario], targets)


def _run_delays(cases: list[Callable[..., Figures]], options: Options) -> Report:
    with on_client_core(), postgres_server(durable=True) as postgres:
        scenarios = [partial(measure, postgres, options) for measure in cases]
        return compare(options, _SIDES | {"Tidegate": "tidegate with defaults"}, scenarios, {})


def _run_hot_key(options: Options) -> Report:
    sides = {"beside a busy key": options.size(6000, 200), "alone": 0}
    with on_client_core(), postgres_server(durable=True) as postgres:
        setups = "tidegate", "tidegate with defaults"
        scenarios = [partial(measure_other_keys, postgres, options, setup) for setup in setups]
        return compare(options, sides, scenarios, {})


PUBLISH = Benchmark("centrifugo_publish", "single and batched HTTP publishes", _run_publish)
UNICAST = Benchmark("centrifugo_unicast", "CPU per event with one subscriber", _run_unicast)
TAIL = Benchmark("centrifugo_tail", "p99 delay with 1,000 and 10,000 streams on Redis", _run_tail)
FANOUT = Benchmark("centrifugo_fanout", "CPU per delivery and memory per stream", _run_fanout)
RESUME = Benchmark("centrifugo_resume", "CPU to resume a client, also with a JWT", _run_resume)
OUTBOX = Benchmark(
    "centrifugo_outbox_tuned",
    "outbox to clients on Redis, batch_size 1000 and no kept rows",
    partial(_run_outbox, "tidegate"),
)
DEFAULTS = Benchmark(
    "centrifugo_outbox_defaults",
    "outbox to clients on Redis, Tidegate's default settings",
    partial(_run_outbox, "tidegate with defaults"),
)
DELAY = Benchmark(
    "centrifugo_delay",
    "commit to client, with a NOTIFY for each server and with none",
    partial(_run_delays, [measure_notified, measure_polled]),
)
SILENCE = Benchmark(
    "centrifugo_silence",
    "commit to client after 11 s of silence, without a NOTIFY",
    partial(_run_delays, [measure_after_silence]),
)
HOT_KEY = Benchmark("outbox_hot_key", "other channels beside one busy key, on Redis", _run_hot_key)
