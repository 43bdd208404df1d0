"""One scenario's soak: load with restarts, and then a rest in which the retentions pass."""

import asyncio
import json
import math
import random
import secrets
import time
import traceback
from collections import Counter
from contextlib import AsyncExitStack
from dataclasses import dataclass
from statistics import median

from tests.soak import judge
from tests.soak.clients import ABSENCE, Clients
from tests.soak.leftovers import find_leftovers, list_limits
from tests.soak.nodes import Node


@dataclass(frozen=True)
class Plan:
    """Times are in seconds."""

    load: float = 900
    warm_up: float = 240  # the start of the load, in which caches and stores fill
    rest: float = 360  # it ends sooner if nothing is left
    census_interval: float = 30
    restart_interval: float = 100
    absence: float = ABSENCE
    speed: float = 1  # multiplies the rate of visits
    plants_leak: bool = False
    checks_growth: bool = True  # otherwise the rest ends once the jobs have finished


class Soak:
    """After `run`, ``tally``, ``censuses`` and ``faults`` have the results."""

    def __init__(self, scenario, plan, folder, package):
        self.tally = Counter()
        self.censuses = []  # of the steady node, after the warm-up
        self.faults = []
        self.kept = {}  # what the stores hold at the end
        self._scenario = scenario
        self._plan = plan
        self._rate = scenario.rate * plan.speed
        self._folder = folder
        self._package = package
        self._database = None
        self._broker = None
        self._nodes = []
        self._clients = Clients(self._nodes, self.tally)
        self._clients.absence = plan.absence

    async def run(self):
        self._folder.mkdir()
        async with AsyncExitStack() as stack:
            await self._start(stack)
            await self._visit_steady_node()
            before = await self._take_census("before")
            await self._apply_load()
            await self._rest(before)
            self.tally["crashes"] += sum(not node.is_running for node in self._nodes)
        self.faults += judge.find_counted_faults(self.tally)
        if self._plan.checks_growth:
            self.faults += judge.find_rising(self.censuses)

    def measure_growth(self, name):
        """Return a count's change between the medians of the first and the last third."""
        counts = [census[name] for census in self.censuses]
        third = len(counts) // 3
        return median(counts[-third:]) - median(counts[:third])

    async def _start(self, stack):
        async def open_store(function):
            if function is None:
                return None
            return await asyncio.to_thread(stack.enter_context, function(self._folder))

        self._database = await open_store(self._scenario.open_database)
        self._broker = await open_store(self._scenario.open_broker)
        options = self._scenario.configure(self._folder, self._database, self._broker)
        for is_steady in (True, False) if self._scenario.has_second_node else (True,):
            node = Node(self._folder, self._package, options | {"is_steady": is_steady})
            self._nodes.append(node)
            stack.callback(node.kill)
            await node.start()
        stack.push_async_callback(self._clients.close)

    async def _visit_steady_node(self):
        """Start what an application starts at its first request, such as Django's relay."""
        clients = Clients(self._nodes[:1], self.tally)
        clients.absence = 0
        try:
            await self._scenario.visit(clients, secrets.token_hex(8))
        finally:
            await clients.close()
        self._nodes[0].close_idle_connections()

    async def _apply_load(self):
        plan = self._plan
        started = time.monotonic()
        visits = set()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._take_censuses(started))
            if self._scenario.has_second_node:
                tasks.create_task(self._restart_in_turn(started))
            # Each of its events takes a little more than a second.
            tasks.create_task(self._scenario.stay(self._clients, int(0.9 * plan.load)))
            due = started
            while due < started + plan.load:
                delay = due - time.monotonic()
                if delay > 0:
                    await asyncio.sleep(delay)
                due += random.uniform(0.5, 1.5) / self._rate
                if len(visits) > 30 * self._rate:  # the machine does not sustain the rate
                    self.tally["skipped visits"] += 1
                    continue
                visit = tasks.create_task(self._visit())
                visits.add(visit)
                visit.add_done_callback(visits.discard)

    async def _visit(self):
        if self._plan.plants_leak:
            self._nodes[0].plant_leak()
        try:
            await self._scenario.visit(self._clients, secrets.token_hex(8))
        except Exception:  # noqa: BLE001 - the other visits go on
            self.tally["failed visits"] += 1
            with (self._folder / "failed-visits.log").open("a") as log:
                traceback.print_exc(file=log)
        else:
            self.tally["visits"] += 1

    async def _restart_in_turn(self, started):
        node = self._nodes[1]
        interval = self._plan.restart_interval
        for number in range(1, math.ceil(self._plan.load / interval)):
            await asyncio.sleep(started + number * interval - time.monotonic())
            self._clients.restarted_at = math.inf
            if not node.is_running:
                self.tally["crashes"] += 1
            if number % 2:
                self.tally["kills"] += 1
                node.kill()
            else:
                await node.stop()
            await node.start()
            self._clients.restarted_at = time.monotonic()
            self.tally["restarts"] += 1

    async def _take_censuses(self, started):
        plan = self._plan
        # A census needs memory itself, so the warm-up has them too.
        for number in range(1, int(plan.load / plan.census_interval) + 1):
            seconds = number * plan.census_interval
            await asyncio.sleep(started + seconds - time.monotonic())
            census = await self._take_census("census")
            self._record("stores", await asyncio.to_thread(self._count_stores))
            if seconds >= plan.warm_up:
                self.censuses.append(census)

    async def _rest(self, before):
        await self._clients.close()
        self._nodes[0].close_idle_connections()
        deadline = time.monotonic() + self._plan.rest
        while True:
            jobs = await asyncio.to_thread(self._count_jobs)
            self.kept = await asyncio.to_thread(self._count_stores)
            self._record("rest", self.kept)
            faults = [
                f"dead letters are missing from the {name}"
                for name in self._scenario.dead_letters
                if self.kept[name] < jobs["dead letters"]
            ]
            if self._plan.checks_growth:
                limits = list_limits(self._scenario, self.tally + jobs, self._rate)
                faults += find_leftovers(self.kept, limits)
                if not faults:  # a census is costly
                    faults = judge.find_unreleased(before, await self._take_census("after"))
            if not (faults or jobs["lost jobs"]) or time.monotonic() > deadline:
                break
            await asyncio.sleep(3)
        self.tally.update(jobs)
        self.faults += faults

    async def _take_census(self, kind):
        census = await asyncio.to_thread(self._nodes[0].take_census)
        self._record(kind, census)
        return census

    def _count_stores(self):
        found = Counter()
        for store in filter(None, [self._database, self._broker]):
            found.update(store.count())
        return +found

    def _count_jobs(self):
        if not self._scenario.handlers:
            return Counter()
        orders = [order for (order,) in self._database.query("SELECT id FROM item")]
        calls = [tuple(row) for row in self._database.query("SELECT id, handler FROM done")]
        return judge.count_jobs(orders, calls, self._scenario.handlers)

    def _record(self, kind, counts):
        row = {"kind": kind, "time": time.time(), "tally": self.tally, "counts": counts}
        with (self._folder / "counts.jsonl").open("a") as file:
            print(json.dumps(row), file=file)
