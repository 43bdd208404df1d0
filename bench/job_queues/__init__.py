"""Durable handlers on PostgreSQL, beside pgqueuer and procrastinate.

Each case has a new database, with fsync on. All products keep a record of their finished jobs.
"""

from __future__ import annotations

import random
import statistics
import time
from functools import partial
from typing import TYPE_CHECKING

from bench.harness import Benchmark, Figures, Goal, Options, Report, Summary, Table, interleave
from bench.job_queues.products import PRODUCTS, Order, PgQueuer
from bench.job_queues.site import Site
from tests.support.databases import DatabaseServer, postgres_server

if TYPE_CHECKING:
    from collections.abc import Callable

# Slower products get a smaller backlog.
_BACKLOGS = {"Tidegate, deduplicate": 1500, "pgqueuer": 1500, "procrastinate": 400}
_BACKLOG = 5000
_PEERS = "pgqueuer", "pgqueuer, tuned", "procrastinate"

_DRAIN = "Backlog at concurrency 16, events/s"
_KEYED = "The same with 100 keys, events/s"
_SLOW = "A 20 ms handler at concurrency 100, events/s"
_ONE_WORKER = "Commit to handler with one worker, ms"
_TWO_WORKERS = "The same with two workers, ms"
_IDLE = "Statements/s of an idle worker"
_PUBLISH = "Added to the publishing transaction, ms"
_GOALS = {_DRAIN: 0.8, _SLOW: 0.9, _ONE_WORKER: 0.5, _TWO_WORKERS: 0.5}


def _measure_rate(site: Site, options: Options, keys: int = 0) -> float:
    """Commit a backlog at once, and time it until the last outcome is stored."""
    events = options.size(_BACKLOGS.get(site.name, _BACKLOG), 50)
    with site.engine.begin() as tx:
        for number in range(events):
            site.product.publish(tx, Order(number, str(number % keys) if keys else None))
        tx.exec_driver_sql(f"ANALYZE {site.product.tables[0]}")  # as autovacuum would by now
        started = time.monotonic()
    site.wait_for(events)
    seconds = time.monotonic() - started
    site.take_calls(events)
    return events / seconds


def _measure_delay(site: Site, options: Options) -> float:
    """Publish ten events a second. Return the mean ms from before a COMMIT to its call."""
    events = options.size(40, 3)
    pauses = random.Random(0)
    sent = []
    time.sleep(options.size(2, 0))  # the workers divide the work
    for number in range(events):
        with site.engine.begin() as tx:
            site.product.publish(tx, Order(number))
            sent.append(time.monotonic())
        time.sleep(pauses.uniform(0.05, 0.15))
    site.wait_for(events)
    calls = site.take_calls(events)
    return 1000 * statistics.mean(call.started - sent[call.number] for call in calls)


def _run_backlog(site: Site, options: Options) -> Figures:
    site.add_worker(16)
    figures = {_DRAIN: _measure_rate(site, options)}
    if not isinstance(site.product, PgQueuer):
        figures[_KEYED] = _measure_rate(site, options, keys=100)
    return figures


def _run_slow_handler(site: Site, options: Options) -> Figures:
    site.add_worker(100, sleep=0.02)
    return {_SLOW: _measure_rate(site, options)}


def _run_lone_events(site: Site, options: Options) -> Figures:
    site.add_worker(16)
    one_worker = _measure_delay(site, options)
    seconds = options.size(4, 1)
    before = site.count_statements()
    time.sleep(seconds)
    idle = (site.count_statements() - before) / seconds
    site.add_worker(16)
    return {_ONE_WORKER: one_worker, _TWO_WORKERS: _measure_delay(site, options), _IDLE: idle}


def _run_publish(site: Site, options: Options) -> Figures:
    def time_transaction(*, publishes: bool) -> float:
        started = time.monotonic()
        with site.engine.begin() as tx:
            if publishes:
                site.product.publish(tx, Order(0))
            tx.exec_driver_sql("INSERT INTO orders VALUES (0)")
        return time.monotonic() - started

    added = [
        time_transaction(publishes=True) - time_transaction(publishes=False)
        for _ in range(options.size(300, 5))
    ]
    return {_PUBLISH: 1000 * statistics.median(added)}


def _run_case(
    server: DatabaseServer,
    name: str,
    scenario: Callable[[Site, Options], Figures],
    options: Options,
) -> Figures:
    with Site(server, name) as site:
        return scenario(site, options)


def _build_report(results: dict[str, dict[str, Summary]]) -> Report:
    goals = [Goal(_IDLE, results[_IDLE]["Tidegate"].median, at_most=10)]
    for figure, goal in _GOALS.items():
        own = results[figure]["Tidegate"].median
        peers = [results[figure][name].median for name in _PEERS]
        ratio = own / max(peers) if figure.endswith("/s") else min(peers) / own
        goals.append(Goal(f"{figure}, against the best peer", ratio, at_least=goal))
    rows: list[list[str | Summary]] = [
        [figure, *(cells.get(name, "") for name in PRODUCTS)] for figure, cells in results.items()
    ]
    return Report([Table("Job queues", ["", *PRODUCTS], rows)], goals)


def _run(options: Options) -> Report:
    results: dict[str, dict[str, Summary]] = {}  # by figure, then by product
    with postgres_server(durable=True) as server:
        server.execute("CREATE ROLE worker SUPERUSER LOGIN")
        server.execute("ALTER SYSTEM SET shared_preload_libraries = pg_stat_statements")
        server.stop()
        server.start()
        for scenario in _run_backlog, _run_slow_handler, _run_lone_events, _run_publish:
            cases = {name: partial(_run_case, server, name, scenario, options) for name in PRODUCTS}
            for name, passes in interleave(cases, passes=options.passes, warm_up=False).items():
                for figure in passes[0]:
                    summary = Summary.of([figures[figure] for figures in passes])
                    results.setdefault(figure, {})[name] = summary
    return _build_report(results)


JOB_QUEUES = Benchmark("job_queues", "durable handlers beside pgqueuer and procrastinate", _run)
