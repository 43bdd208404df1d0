"""Inject faults into real nodes and brokers, and check what SSE clients receive.

The seed fixes the sequence of faults; their timing depends on the machine. Three checks find a
silent gap: an event does not name the client's last one as ``prev``; an acknowledged event lies
between two that the client received in a row; or the client never reaches the last event.

An event received twice is a duplicate, unless a resync moved the client back to before it.
"""

# ruff: noqa: T201

import argparse
import asyncio
import itertools
import random
import signal
import sys
from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from contextlib import ExitStack, suppress

import httpx

from tests.multinode.support import NODE_ENV, Follower, http_client
from tests.nats_servers import nats_cluster
from tests.redis_servers import free_port, redis_cluster, redis_sentinel, redis_server
from tests.servers import eventually, serve_command

CHANNELS = [f"room:{n}" for n in range(6)]
CLIENTS = 12
REDIS_FAULTS = {
    "drop_pubsub": 6,
    "drop_commands": 4,
    "freeze_server": 3,
    "freeze_node": 2,
    "kill_node": 2,
    "flush_all": 1,
    "flush_scripts": 1,
    "evict": 2,
}
NATS_STREAM = "tidegate_channels"
NATS_FAULTS = {
    "drop_pubsub": 5,
    "freeze_server": 4,
    "freeze_node": 2,
    "kill_node": 1,
    "kill_leader": 1,
    "move_leader": 2,
    "purge_stream": 1,
    "trim_stream": 2,
    "delete_stream": 1,
    "restore_stores": 1,
}
DEPLOYMENTS = {
    "standalone": (redis_server, REDIS_FAULTS | {"restore_backup": 2}),
    "sentinel": (redis_sentinel, REDIS_FAULTS | {"fail_over": 2}),
    "cluster": (redis_cluster, REDIS_FAULTS | {"migrate_slot": 4}),
    "nats": (nats_cluster, NATS_FAULTS),
}

NODE_WITHOUT_CONTINUITY_CHECK = """
import runpy
from tidegate.gateway.continuity import Chain, Link

def offer(chain, item):
    if chain.holds(item.position):
        return Link.KNOWN
    chain._append(item)
    return Link.APPENDED

Chain.offer = offer
runpy.run_module("tidegate", run_name="__main__")
"""


class Client(Follower):
    """Also records each step between two positions that no resync separates."""

    def __init__(self, *channels):
        super().__init__(*channels)
        self.steps = []
        self.repeats = Counter()
        self._last = {}
        self._received = {}
        self._rewound = set()

    def saw_anchor(self, channel, at, reason):
        self._last[channel] = at.position
        if reason in {"history_rewound", "epoch_reset"}:
            self._rewound |= {p for p in self._received.values() if p[0] == at.epoch and p > at}

    def saw_event(self, channel, envelope):
        super().saw_event(channel, envelope)
        self.steps.append(
            (envelope["epoch"], self._last[channel], envelope["id"], envelope["data"])
        )
        self._last[channel] = envelope["id"]
        place = (envelope["epoch"], envelope["id"])
        if envelope["data"] in self._received:
            self.repeats["replayed after a rewind" if place in self._rewound else "duplicates"] += 1
        self._rewound.discard(place)
        self._received[envelope["data"]] = place


class Chaos:
    """One deployment with two nodes, publishers and clients. Public methods are the faults."""

    def __init__(self, broker, stack, seed, *, check_continuity):
        self.broker = broker
        self.stack = stack
        self.rng = random.Random(seed)
        self.traffic_rng = random.Random(seed)
        self.program = (
            ["-m", "tidegate"] if check_continuity else ["-c", NODE_WITHOUT_CONTINUITY_CHECK]
        )
        self.nodes = [self._start_node(free_port()) for _ in range(2)]
        self.clients = [Client(*self.rng.sample(CHANNELS, 1 + n % 3)) for n in range(CLIENTS)]
        self.serial = itertools.count()
        self.acknowledged = {}
        self.discarded = set()
        self.publishing = self.reading = True

    def _start_node(self, port):
        arguments = ["serve", "--dev", "--port", str(port), "--broker", self.broker.url]
        node = serve_command(sys.executable, *self.program, *arguments, port=port, env=NODE_ENV)
        return self.stack.enter_context(node)

    async def drop_pubsub(self):
        self.broker.drop_connections("pubsub")

    async def drop_commands(self):
        self.broker.drop_connections("normal")

    async def freeze_server(self):
        server = self.rng.choice(self.broker.primaries)
        server.freeze()
        # Some freezes outlast the broker's timeout.
        await asyncio.sleep(7 if self.rng.random() < 0.1 else self.rng.uniform(0.1, 0.6))
        server.thaw()

    async def freeze_node(self):
        process = self.rng.choice(self.nodes).process
        process.send_signal(signal.SIGSTOP)
        self.broker.drop_connections("pubsub")
        await asyncio.sleep(self.rng.uniform(0.1, 0.6))
        process.send_signal(signal.SIGCONT)

    async def kill_node(self):
        index = self.rng.randrange(len(self.nodes))
        node = self.nodes[index]
        node.process.kill()
        node.process.wait(30)
        self.nodes[index] = await asyncio.to_thread(self._start_node, node.address[1])

    async def flush_all(self):
        self.rng.choice(self.broker.primaries).command("FLUSHALL")

    async def flush_scripts(self):
        self.rng.choice(self.broker.primaries).command("SCRIPT", "FLUSH")

    async def evict(self):
        """Lower maxmemory until Redis has evicted some of its keys."""
        server = self.rng.choice(self.broker.primaries)
        evicted = read_info(server, "evicted_keys")
        limit = read_info(server, "used_memory") - read_info(server, "mem_not_counted_for_evict")
        while read_info(server, "evicted_keys") == evicted and server.command("DBSIZE"):
            limit = max(1, int(limit * 0.99))
            server.command(
                "CONFIG", "SET", "maxmemory-policy", "allkeys-random", "maxmemory", limit
            )
        await asyncio.sleep(0.1)
        server.command("CONFIG", "SET", "maxmemory-policy", "noeviction", "maxmemory", 0)

    async def restore_backup(self):
        await self._lose_writes(lambda: self.broker.command("SAVE"), self.broker.restart)

    async def fail_over(self):
        await self._lose_writes(self.broker.stop_replication, self.broker.failover)

    async def _lose_writes(self, checkpoint, roll_back):
        # A client that never saw a discarded event has no gap: the event no longer exists.
        safe = set(self.acknowledged)
        await asyncio.to_thread(checkpoint)
        await asyncio.sleep(0.3)
        self.broker.kill()
        self.discarded |= set(range(next(self.serial))) - safe
        await asyncio.to_thread(roll_back)

    async def migrate_slot(self):
        pattern = f"*:meta:{self.rng.choice(CHANNELS)}"

        def find_keys():
            return [key for each in self.broker.primaries for key in each.command("KEYS", pattern)]

        await eventually(find_keys)
        await asyncio.to_thread(self.broker.migrate, find_keys()[0])

    async def kill_leader(self):
        leader = await asyncio.to_thread(self.broker.find_leader, NATS_STREAM)
        leader.kill()
        await asyncio.to_thread(self.broker.find_leader, NATS_STREAM)
        await asyncio.to_thread(leader.start)
        await self._wait_for_traffic()

    async def move_leader(self):
        await self._call_jetstream("LEADER.STEPDOWN")

    async def purge_stream(self):
        await self._call_jetstream("PURGE")

    async def trim_stream(self):
        await self._call_jetstream("PURGE", keep=20)

    async def delete_stream(self):
        await self._call_jetstream("DELETE")

    async def restore_stores(self):
        await self._lose_writes(self.broker.back_up, self.broker.restore)
        await self._wait_for_traffic()

    async def _call_jetstream(self, operation, **body):
        await asyncio.to_thread(self.broker.api, f"STREAM.{operation}.{NATS_STREAM}", **body)
        await self._wait_for_traffic()

    async def _wait_for_traffic(self):
        """Keep the next faults from falling into one long election."""
        goal = len(self.acknowledged) + 10
        await eventually(lambda: len(self.acknowledged) > goal, 90)

    async def _publish(self, http, channel):
        """Publish unique numbers without retries, and return the last acknowledged one."""
        while True:
            is_last, number = not self.publishing, next(self.serial)
            event = {"channel": channel, "type": "tick", "data": number}
            with suppress(httpx.TransportError):
                node = self.traffic_rng.choice(self.nodes)
                response = await http.post(f"{node}/v1/publish", json=event)
                assert response.is_success or response.status_code == 503, response.text
                if response.is_success:
                    (result,) = response.json()["results"]
                    self.acknowledged[number] = (result["epoch"], result["id"])
                    if is_last:
                        return number
            # The last channel is mostly idle, so only head checks reveal its losses.
            await asyncio.sleep(self.traffic_rng.uniform(0, 2 if channel == CHANNELS[-1] else 0.05))

    async def _follow(self, http, client, *, roaming):
        rng = self.traffic_rng
        while self.reading:
            with suppress(TimeoutError):
                async with asyncio.timeout(rng.uniform(0.5, 3) if roaming else None):
                    await client.read(http, rng.choice(self.nodes))
            await asyncio.sleep(rng.uniform(0.05, 1))

    async def __call__(self, faults):
        """Inject the named faults under traffic, and return the totals."""
        async with http_client() as http, http_client() as streams, asyncio.TaskGroup() as tasks:
            readers = [
                tasks.create_task(self._follow(streams, client, roaming=index % 2))
                for index, client in enumerate(self.clients)
            ]
            await eventually(lambda: all(client.held for client in self.clients))
            publishers = {name: tasks.create_task(self._publish(http, name)) for name in CHANNELS}
            for fault in faults:
                await asyncio.sleep(self.rng.uniform(0, 0.4))
                await getattr(self, fault)()
            self.publishing = False
            async with asyncio.timeout(60):
                heads = {name: self.acknowledged[await task] for name, task in publishers.items()}
            with suppress(AssertionError):
                await eventually(lambda: not self._find_stalled(heads), 40)
            self.reading = False
            for reader in readers:
                reader.cancel()
        return self._count(self._find_stalled(heads))

    def _find_stalled(self, heads):
        return [
            f"{name}: stopped at {client.held.get(name)}, before {heads[name]}"
            for client in self.clients
            for name in client.channels
            if client.held.get(name) != heads[name]
        ]

    def _count(self, gaps):
        positions, numbers = defaultdict(list), defaultdict(list)
        for number, (epoch, position) in sorted(self.acknowledged.items(), key=lambda i: i[1]):
            if number not in self.discarded:
                positions[epoch].append(position)
                numbers[epoch].append(number)

        def skips(epoch, start, end, received):
            low, high = bisect_right(positions[epoch], start), bisect_left(positions[epoch], end)
            # A restored NATS store reuses numbers, so later events can sort among discarded ones.
            lost = received in self.discarded
            return any(number < received or not lost for number in numbers[epoch][low:high])

        totals = Counter(published=len(self.acknowledged))
        for client in self.clients:
            gaps += client.problems or [
                f"an acknowledged event between {start} and {end} was skipped"
                for epoch, start, end, received in client.steps
                if skips(epoch, start, end, received)
            ]
            totals.update(client.reasons, delivered=len(client.data))
            totals.update(client.repeats)
        totals["silent gaps"] = len(gaps)
        for gap in gaps[:3]:
            print(f"  {gap}")
        return totals


def read_info(server, field):
    return int(server.command("INFO").decode().partition(f"\n{field}:")[2].split()[0])


def run_chaos(deployment, faults, seed, *, check_continuity=True):
    with DEPLOYMENTS[deployment][0]() as broker, ExitStack() as stack:
        return asyncio.run(Chaos(broker, stack, seed, check_continuity=check_continuity)(faults))


def plan_faults(deployment, count, seed):
    """Shuffle the weighted faults repeatedly, so that every kind occurs."""
    rng, deck = random.Random(seed), list(Counter(DEPLOYMENTS[deployment][1]).elements())
    rounds = (rng.sample(deck, len(deck)) for _ in itertools.count())
    return list(itertools.islice(itertools.chain.from_iterable(rounds), count))


def describe(counts):
    return ", ".join(f"{count:,} {name}" for name, count in sorted(counts.items()))


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--faults", type=int, default=100, help="per deployment")
    parser.add_argument("--only", choices=DEPLOYMENTS, action="append")
    parser.add_argument("--without-continuity-check", action="store_true", help="must fail")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # Stop the servers too.
    totals = Counter()
    for name in options.only or DEPLOYMENTS:
        seed = f"{options.seed} {name}"
        faults = plan_faults(name, options.faults, seed)
        print(f"{name}: {describe(Counter(faults))}", flush=True)
        found = run_chaos(name, faults, seed, check_continuity=not options.without_continuity_check)
        print(f"  {describe(found)}")
        totals.update(found, faults=len(faults))
    gaps, duplicates = totals["silent gaps"], totals["duplicates"]
    print(f"{totals['faults']} faults, {gaps} silent gaps, {duplicates} duplicates")
    return 1 if gaps or duplicates else 0


if __name__ == "__main__":
    sys.exit(main())
