"""One run on two nodes, which its seed determines.

For 45 s, clients connect and leave, members are removed and added, and the scenario's faults occur.
Then all of that stops, and each client must be streaming within 3 requests and 120 s.
"""

import asyncio
import itertools
import math
from contextlib import AsyncExitStack, suppress

from tests.removals.apps import start_gateway, start_server
from tests.removals.broker import NodeBroker, Store
from tests.removals.clock import now, simulate, wait_for_threads
from tests.removals.scenario import HISTORIES, Fault, Scenario
from tests.removals.visit import NOTE, User, Visit
from tests.support.simulation import SimulatedClock
from tidegate.errors import BrokerUnavailable
from tidegate.gateway import Namespace, Publishable
from tidegate.gateway.publish.reauthorization import REAUTHORIZE

USERS = 24
TEAMS = 16  # so that some channels have one client, and some have two
FAULT_SECONDS = 45
REMOVED_SECONDS = 12
MAX_CALM_REQUESTS = 3
MAX_CALM_SECONDS = 120


class Simulation:
    """A run's clients, publishers and faults.

    Attributes:
        visits: every request.
        removals: how many times a member was removed, with or without a request in progress.
        problems: what went wrong, apart from disclosures.
    """

    def __init__(self, seed, database):
        self.scenario = Scenario(seed)
        self.visits = []
        self.removals = 0
        self.problems = []
        self._database = database
        self._store = Store()
        self._users = [User(f"user:{number}", f"team:{number % TEAMS}") for number in range(USERS)]
        self._tasks = []

    def run(self):
        simulate(self._main(), self.scenario.seed)
        return self

    async def _main(self):
        loop = asyncio.get_running_loop()
        # The history budget holds a channel's loop, so a loop that held `self` would leak it.
        problems = self.problems
        loop.set_exception_handler(lambda _, context: problems.append(str(context)))
        stack = AsyncExitStack()
        try:
            async with wait_for_threads():
                await self._start_nodes(stack)
            # Threads decide how long the start takes. The run must not depend on that.
            await asyncio.sleep(math.ceil(now()) + 4.5 - now())
            await self._play()
        finally:
            await self._stop_tasks()
            async with wait_for_threads():
                await stack.aclose()

    async def _start_nodes(self, stack):
        scenario = self.scenario
        history = HISTORIES[scenario.history]
        keys = {"idempotency_ttl": 86_400}  # `Live` requires keys that outlast its retries
        namespaces = [
            Namespace(name="team", **history, **keys),
            Namespace(name="user", **history, **keys),
            Namespace(name="crowd", **keys),
        ]
        clock = SimulatedClock()

        def build_options(name):
            # The nodes tick at the same instant, in any order, so each needs its own jitter.
            jitter = scenario.create_random(f"jitter {name}")
            return {"namespaces": namespaces, "clock": clock, "rng": jitter.random}

        self._servers = []
        for number in range(2):
            broker = NodeBroker(self._store, scenario, number)
            options = build_options(number)
            server = await start_server(stack, scenario.surface, broker, options, self._database)
            self._servers.append(server)
        broker = NodeBroker(self._store, scenario, "publisher")
        self._publisher = await start_gateway(stack, broker, build_options("publisher"))

    def _spawn(self, work):
        self._tasks.append(asyncio.create_task(work))

    async def _stop_tasks(self):
        for task in self._tasks:
            task.cancel()
        for result in await asyncio.gather(*self._tasks, return_exceptions=True):
            if isinstance(result, Exception):
                self.problems.append(f"a task raised {result!r}")

    async def _play(self):
        self._calm_at = now() + FAULT_SECONDS
        for user in self._users:
            self._spawn(self._browse(user))
        for number in range(TEAMS):
            self._spawn(self._publish_notes(f"team:{number}"))
        for number, server in enumerate(self._servers):
            self._spawn(self._send_waves(server, self.scenario.create_random(f"waves {number}")))
        self._spawn(self._disconnect_all())
        await asyncio.sleep(FAULT_SECONDS)
        self.scenario.is_calm = True
        await self._check_everyone_gets_in()

    async def _check_everyone_gets_in(self):
        """Require 3 s in a row in which every client is streaming."""
        streaming_since = now()
        for _ in range(MAX_CALM_SECONDS):
            await asyncio.sleep(1)
            waiting = [user.channel for user in self._users if not self._is_streaming(user)]
            if waiting:
                streaming_since = now()
            elif now() - streaming_since > 3.5:
                return
        self.problems.append(f"clients do not get in after the faults: {waiting}")

    def _is_streaming(self, user):
        return not user.visit.is_over and user.visit.last_note_at > self._calm_at

    # -- publishers and faults -------------------------------------------------------------

    async def _publish_notes(self, team):
        rng = self.scenario.create_random(team)
        max_pause = rng.choice([1, 4, 8])
        while True:
            await asyncio.sleep(rng.uniform(0, max_pause))
            await self._publisher.publish(team, NOTE)

    async def _send_waves(self, server, rng):
        """Send a node two waves of subscribes, each of which may begin with an outage."""

        async def join(prefix):
            names = [f"crowd:{prefix}-{number}" for number in range(100)]
            with suppress(BrokerUnavailable):
                async with server.gateway.subscribe(*names):
                    pass

        await asyncio.sleep(rng.uniform(3, 12))
        for wave in range(2):
            if self.scenario.has(Fault.OUTAGES):
                server.broker.fails_until = now() + rng.uniform(0.2, 0.9)
            if self.scenario.has(Fault.WAVES):
                for number in range(rng.randint(6, 14)):
                    self._spawn(join(f"{wave}-{number}"))
            await asyncio.sleep(rng.uniform(14, 20))

    async def _disconnect_all(self):
        await asyncio.sleep(self.scenario.create_random("storm").uniform(10, 30))
        if self.scenario.has(Fault.STORM):
            for user in self._users:
                user.visit.leave()

    async def _remove_for_a_while(self, user, rng):
        # The shortest delays meet a request in its login, and the longest meet an open stream.
        await asyncio.sleep(rng.uniform(0, rng.choice([0.03, 0.06, 1, 3, 8])))
        if not user.is_member or now() + REMOVED_SECONDS + 1 > self._calm_at:
            return
        channel = user.channel if rng.random() < 0.3 else user.team
        user.is_member = False
        self.removals += 1
        visit = user.visit
        visit.note_removal(await self._publish_mark(channel))
        if rng.random() < 0.5:  # later events push the mark out of a short history
            for _ in range(4):
                await asyncio.sleep(rng.uniform(0.001, 0.1))
                await self._publisher.publish(channel, "other")
        await asyncio.sleep(REMOVED_SECONDS)
        user.is_member = True
        if visit.removal is not None:
            visit.removal.is_undone = True
        await self._publish_mark(user.channel)

    async def _publish_mark(self, channel):
        # Like a relay, because `publish` refuses a mark on a channel without history.
        mark = Publishable(channel=channel, type="membership", meta={REAUTHORIZE: True})
        (result,) = await self._publisher.publish_many([mark])
        return self._store.records[result.id]

    # -- clients ---------------------------------------------------------------------------

    async def _browse(self, user):
        await asyncio.sleep(self.scenario.create_random(user.channel).uniform(0, 4))
        cursor = ""
        calm_requests = 0
        for number in itertools.count():
            name = f"{user.channel} {number}"
            rng = self.scenario.create_random(name)
            if self.scenario.is_calm:
                calm_requests += 1
                if calm_requests == MAX_CALM_REQUESTS + 1:
                    self.problems.append(f"{user.channel} reconnects in a loop after the faults")
            if rng.random() < 0.2:
                cursor = ""  # a new page
            server = rng.choice(self._servers)
            visit = Visit(self.scenario, self._store, server, user, cursor, rng)
            user.visit = visit
            self.visits.append(visit)
            if rng.random() < 0.4:
                removal_rng = self.scenario.create_random(f"removal {name}")
                self._spawn(self._remove_for_a_while(user, removal_rng))
            leaving = asyncio.create_task(self._leave_later(visit, rng.uniform(3, 9)))
            try:
                await visit.run()
            finally:
                leaving.cancel()
            cursor = visit.decoder.last_event_id
            await asyncio.sleep(rng.uniform(2.5, 4) if visit.has_left else visit.retry_seconds)

    async def _leave_later(self, visit, seconds):
        while visit.response_at is None:  # noqa: ASYNC110 - simulated time
            await asyncio.sleep(0.5)
        await asyncio.sleep(seconds)
        # The mark that adds a member can miss a request, as the mark of a removal can. That
        # request has no team, and only a new request gets it.
        if not self.scenario.is_calm or not visit.has_team:
            visit.leave()
