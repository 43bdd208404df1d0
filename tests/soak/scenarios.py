"""The deployments under test, and what one visit does in each. A visit has new names."""

import asyncio
import random
import secrets
import time
from typing import ClassVar

import jwt

from tests.soak import stores
from tests.soak.clients import Reader
from tests.soak.programs.work import STEPS
from tests.soak.shortened import DAY, HISTORY_TTL

WRITES = 2  # per visit, in the scenarios that have a database


class Scenario:
    """A subclass has ``configure(folder, database, broker)``, which returns its nodes' options,
    and ``visit(clients, name)``. ``database`` and ``broker`` are functions of `stores`.
    """

    rate = 3.0  # visits per second
    has_second_node = True
    handlers = ()  # each records its calls in the table `done`
    dead_letters = ()  # the stores' counts that have one for each
    writers_prune = False  # no relay deletes the delivered events

    def __init__(self, *, database=None, broker=None):
        self.open_database = database
        self.open_broker = broker

    async def stay(self, clients, seconds):
        """Follow one channel throughout the load, with an event per second."""


class SessionsScenario(Scenario):
    rate = 25.0
    has_second_node = False  # sessions live in one process

    def configure(self, folder, database, broker):
        return {"server": "uvicorn", "app": "sessions_app"}

    async def visit(self, clients, name):
        await clients.start_and_follow(f"/jobs/{name}", Reader(STEPS))


class ServeScenario(Scenario):
    rate = 25.0
    JWT_KEY = secrets.token_hex(32)
    API_KEY = secrets.token_hex(32)

    def configure(self, folder, database, broker):
        retention = f"history_ttl = {HISTORY_TTL}\nidempotency_ttl = {DAY}"
        (folder / "tidegate.toml").write_text(
            f"""
            server.drain_seconds = "2s"
            gateway.broker = "{broker.url}"
            access.jwt_key = "{self.JWT_KEY}"
            access.api_keys = ["{self.API_KEY}"]
            access.subscribe = ["room:*", "user:{{sub}}"]
            [namespaces.user]
            {retention}
            [namespaces.room]
            {retention}
            history_size = 100
            join_leave = true
            snapshot = "stored"
            """
        )
        return {"server": "serve"}

    async def visit(self, clients, name):
        await self._stream(clients, name, Reader(STEPS))
        if random.random() < 0.1:
            await self._call(clients, "PUT", f"/v1/channels/room:{name}/snapshot", {"state": 1})
        if random.random() < 0.1:
            revocation = {"tokenId": name, "until": int(time.time() + DAY)}
            await self._call(clients, "POST", "/v1/tokens/revoke", revocation)

    async def stay(self, clients, seconds):
        await self._stream(clients, "lobby", Reader(seconds, stays=True))

    async def _stream(self, clients, name, reader):
        async def publish(n):
            event = {"channel": f"room:{name}", "type": "step", "data": {"n": n}}
            event |= {"idempotencyKey": f"{name}-{n}", "tags": {"visit": name}}
            await self._call(clients, "POST", "/v1/publish", event)

        path = f"/v1/stream?channel=room:{name}&channel=user:{name}"
        await clients.write_for(path, reader, publish, self._log_in(name))

    async def _call(self, clients, method, path, body):
        await clients.call(method, path, body, {"Authorization": f"Bearer {self.API_KEY}"})

    def _log_in(self, user):
        claims = {"sub": user, "jti": user, "exp": int(time.time()) + 30 * 86400}
        # The limits skip loopback clients, so name an address from the range for documentation.
        address = f"2001:db8:{random.getrandbits(16):x}:{random.getrandbits(16):x}::1"
        token = jwt.encode(claims, jwt.Key.load(self.JWT_KEY, "HS256"))
        return {"Authorization": f"Bearer {token}", "X-Forwarded-For": address}


class RoomScenario(Scenario):
    """An application in which a write adds an item to a room."""

    async def stay(self, clients, seconds):
        await self._stream(clients, "lobby", Reader(seconds, stays=True))

    async def _stream(self, clients, room, reader):
        async def write(n):
            await clients.call("POST", f"/write/{room}/{n}")

        await clients.write_for(f"/live/{room}", reader, write)


class LiveScenario(RoomScenario):
    handlers = ("mail",)
    dead_letters = ("rows of tidegate_outbox",)

    def configure(self, folder, database, broker):
        return {"server": "uvicorn", "app": "live_app", "database": database.driver_url}

    async def visit(self, clients, name):
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._stream(clients, name, Reader(WRITES)))
            tasks.create_task(clients.follow(f"/query/{name}", Reader(WRITES)))
            await clients.start_and_follow(f"/runs/{name}", Reader(STEPS))


class DjangoScenario(RoomScenario):
    def __init__(self, *, database, push, threads):
        super().__init__(database=database)
        self._options = {"push": push, "threads": threads}
        self.writers_prune = database is stores.open_sqlite

    def configure(self, folder, database, broker):
        options = {"server": "gunicorn", "app": "django_app", "database": database.url}
        return options | self._options

    async def visit(self, clients, name):
        await clients.call("GET", f"/page/{name}")
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(clients.follow(f"/query/{name}", Reader(WRITES)))
            await self._stream(clients, name, Reader(WRITES))


class BusScenario(Scenario):
    rate = 5.0
    handlers = ("mail", "bill")
    DEAD_LETTERS: ClassVar = {
        "redis_stream": (
            "entries of tidegate:events::dead",
            "entries of tidegate:events:tidegate-dlq.order.paid",
        ),
        "jetstream": ("messages of tidegate_dead",),
    }

    def __init__(self, *, broker, transport):
        super().__init__(database=stores.open_postgres, broker=broker)
        self._transport = transport
        self.dead_letters = self.DEAD_LETTERS[transport]

    def configure(self, folder, database, broker):
        options = {"server": "uvicorn", "app": "bus_app", "transport": self._transport}
        return options | {"database": database.url, "broker": broker.url}

    async def visit(self, clients, name):
        for n in range(1, WRITES + 1):
            await clients.call("POST", f"/write/{name}/{n}")


# Neighbours run together, so each costly scenario has a cheaper one beside it.
SCENARIOS = {
    "sessions": SessionsScenario(),
    "live-postgres": LiveScenario(database=stores.open_postgres),
    "serve-redis": ServeScenario(broker=stores.open_redis),
    "django-push": DjangoScenario(database=stores.open_postgres, push=True, threads=1),
    "live-sqlite": LiveScenario(database=stores.open_sqlite),
    "bus-redis": BusScenario(broker=stores.open_redis, transport="redis_stream"),
    "serve-nats": ServeScenario(broker=stores.open_nats),
    "django-polls": DjangoScenario(database=stores.open_sqlite, push=False, threads=4),
    "live-mariadb": LiveScenario(database=stores.open_mariadb),
    "bus-nats": BusScenario(broker=stores.open_nats, transport="jetstream"),
}
