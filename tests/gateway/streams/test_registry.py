import asyncio
import socket
import struct
from collections import Counter

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, precondition, rule

from tests.gateway.support import HeldBroker, unavailable
from tests.stream.driver import Exchange
from tests.support.servers import eventually
from tidegate.gateway import Gateway
from tidegate.gateway.access import Grant
from tidegate.gateway.access.revocation import Revocations
from tidegate.gateway.streams.limits import StreamLimits
from tidegate.gateway.streams.registry import OpenStream, StreamRegistry
from tidegate.stream.detach import DetachedSocket
from tidegate.stream.opening import OpeningDenied, OpeningRefused
from tidegate.stream.requests import GRANT

AWAY = "203.0.113.7"
WHO = {
    "user": st.sampled_from([None, "u", "v"]),
    "address": st.sampled_from([AWAY, "203.0.113.8", "2001:db8::1"]),
}


class Stream:
    """A stub stream writer that ends on request, or never."""

    def __init__(self, name, place, *, stubborn=False):
        self.name = name
        self.last = None
        self.was_cut = False
        self._place = place
        self._stubborn = stubborn

    def close_gracefully(self, frame, seconds):
        self.last = frame
        if not self._stubborn:
            self._place.ended()

    def disconnect(self):
        self.was_cut = True
        self._place.ended()


def streams_of(revocations=None, **limits):
    known = Revocations() if revocations is None else revocations
    return StreamRegistry(StreamLimits(**limits), known, rng=lambda: 0.5)


def opened(streams, name, *, user=None, token_id=None, **options):
    place = OpenStream(streams, Grant(user=user, token_id=token_id), AWAY, ("a",))
    place.take()
    stream = Stream(name, place, **options)
    place.began(stream)
    return stream


async def test_limit_rejects_only_new_streams():
    streams = streams_of(per_user=2)
    there = [opened(streams, name, user="u") for name in "ab"]
    with pytest.raises(OpeningRefused) as refused:
        opened(streams, "c", user="u")
    assert refused.value.kind == "stream_limit"
    assert not any(stream.was_cut or stream.last for stream in there)
    there[0].disconnect()
    opened(streams, "c", user="u")


async def test_disconnect_sends_retry_delay():
    streams = streams_of()
    first, other = (opened(streams, name) for name in "ab")
    assert await streams.disconnect([streams.get("a")]) == 1
    assert (first.last, other.last) == (b"retry: 3000\n\n", None)
    assert await streams.disconnect([]) == 0


async def test_disconnect_aborts_an_unresponsive_stream():
    streams = streams_of()
    stubborn = opened(streams, "a", stubborn=True)
    async with asyncio.timeout(5):
        await streams.disconnect(streams.page())
    assert stubborn.was_cut


async def test_cancelled_dismiss_still_aborts_the_stream():
    streams = streams_of()
    stubborn = opened(streams, "a", stubborn=True)
    task = asyncio.create_task(streams.dismiss(streams.page()))
    await eventually(lambda: stubborn.last)
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    assert stubborn.was_cut


async def test_mass_disconnect_yields_to_the_loop():
    streams = streams_of(per_address=None, per_second=None)
    several = [opened(streams, str(number)) for number in range(5000)]
    turns = 0

    async def turn():
        nonlocal turns
        while len(streams):
            turns += 1
            await asyncio.sleep(0)

    counting = asyncio.create_task(turn())
    await asyncio.sleep(0)
    assert await streams.disconnect(list(streams.page(limit=5000))) == 5000
    await counting
    assert all(stream.last for stream in several)
    assert turns > 1


async def test_revoked_token_cannot_open_a_stream():
    revocations = Revocations()
    streams = streams_of(revocations)
    revocations.revoke(token_id="t", until=float("inf"))
    with pytest.raises(OpeningDenied) as denied:
        opened(streams, "a", token_id="t")
    assert (denied.value.status, denied.value.code) == (403, "revoked")


async def test_revocation_during_open_ends_the_stream():
    revocations = Revocations()
    streams = streams_of(revocations)
    place = OpenStream(streams, Grant(user="u"), AWAY, ("a",))
    place.take()
    revocations.revoke(user="u", until=float("inf"))
    stream = Stream("a", place)
    place.began(stream)
    await eventually(lambda: len(streams) == 0)
    assert b"revoked" in stream.last


# -- however a stream ends -----------------------------------------------------------------


class Client:
    """One client of the state machine: its socket or exchange, and its user and address."""

    def __init__(self, user, address):
        self.user = user
        self.address = address
        self.token = None
        self.sock = None
        self.exchange = None
        self.task = None

    def detached(self):
        """Open a connection, and return the server's end as a detached socket."""
        with socket.create_server(("127.0.0.1", 0)) as server:
            self.sock = socket.create_connection(server.getsockname())
            ours, _ = server.accept()
        ours.setblocking(False)
        return DetachedSocket(ours.detach(), chunked=True, peer="test")

    def close(self):
        if self.sock is not None:
            self.sock.close()
        if self.exchange is not None:
            self.exchange.disconnect()


class Comings(RuleBasedStateMachine):
    """Streams open and close in every possible way. The counts must match the open streams."""

    def __init__(self):
        super().__init__()
        self.runner = asyncio.Runner()
        self.clients = []
        self.number = 0

    @initialize()
    def start(self):
        async def enter():
            self.broker = HeldBroker()
            self.gateway = Gateway(
                self.broker, limits=StreamLimits(per_user=2, per_address=3, per_second=10_000)
            )
            await self.gateway.__aenter__()
            # Somebody holds the channel, so that streams may begin at once.
            self.holder = self.gateway.subscribe("here")
            await self.holder.__aenter__()

        self.runner.run(enter())

    def teardown(self):
        async def leave():
            await self.holder.__aexit__(None, None, None)
            await self.gateway.__aexit__(None, None, None)
            await eventually(lambda: len(self.gateway.open_streams) == 0)
            assert self.gateway.open_streams._limits.counted == 0
            for client in self.clients:
                client.close()
                if client.task is not None:
                    await client.task

        with self.runner:
            self.runner.run(leave())

    # -- coming --

    def client(self, user, address, channel="here", **grant):
        """Create a client, and the exchange of its request."""
        self.number += 1
        client = Client(user, address)
        client.token = f"t{self.number}"
        client.exchange = Exchange(
            path="/v1/stream",
            query=f"channel={channel}".encode(),
            headers=[(b"x-forwarded-for", address.encode())],
        )
        client.exchange.scope[GRANT] = Grant.everything(user=user, token_id=client.token, **grant)
        return client

    def is_full(self, user, address):
        users = Counter(client.user for client in self.clients)
        addresses = Counter(client.address for client in self.clients)
        return (user is not None and users[user] >= 2) or addresses[address] >= 3

    @rule(**WHO)
    def comes_at_once(self, user, address):
        async def come():
            client = self.client(user, address)
            response = self.gateway.stream_now(client.exchange.request)
            begun = response.open_now(client.exchange.scope)
            assert (begun is None) is self.is_full(user, address)
            if begun is not None:
                response.write_to(client.detached(), begun, client.exchange.scope, b"")
                client.exchange = None
                self.clients.append(client)

        self.runner.run(come())

    @rule(**WHO, detaches=st.booleans())
    def comes(self, user, address, detaches):
        async def come():
            client = self.client(user, address, "elsewhere")
            exchange = client.exchange
            if detaches:

                async def take():
                    return client.detached()

                extension = {"version": 1, "prepare": lambda: True, "take": take}
                exchange.scope["extensions"] = {"tidegate.detach": extension}
            full = self.is_full(user, address)
            client.task = exchange.start(self.gateway)
            await eventually(lambda: exchange.sent or client.task.done())
            if full:
                await client.task
                assert exchange.status == 429
            else:
                assert exchange.status == 200
                self.clients.append(client)

        self.runner.run(come())

    @rule(**WHO)
    def comes_while_the_broker_is_away(self, user, address):
        async def come():
            self.broker.failures["subscribe"] = unavailable()
            client = self.client(user, address, f"new{self.number}")
            await client.exchange.start(self.gateway)
            assert client.exchange.status in {429, 503}
            self.broker.failures.clear()

        self.runner.run(come())

    @rule(**WHO)
    def gives_up_while_it_waits(self, user, address):
        async def come():
            self.broker.gates["subscribe"] = asyncio.Event()
            client = self.client(user, address, f"new{self.number}")
            task = client.exchange.start(self.gateway)
            await asyncio.sleep(0.001)
            task.cancel()
            await asyncio.wait([task])
            self.broker.gates.pop("subscribe").set()

        self.runner.run(come())

    @rule(**WHO)
    def comes_with_credentials_that_have_ended(self, user, address):
        async def come():
            client = self.client(user, address, expires=1.0)
            await client.exchange.start(self.gateway)
            assert b"token_expired" in client.exchange.body or client.exchange.status == 429

        self.runner.run(come())

    # -- going --

    def go(self, data, how):
        """Disconnect one of the clients, and remove it from the model."""
        client = data.draw(st.sampled_from(self.clients))
        self.clients.remove(client)

        async def gone():
            await how(client)
            await eventually(lambda: len(self.gateway.open_streams) == len(self.clients))
            client.close()
            if client.task is not None:
                await asyncio.wait([client.task])

        self.runner.run(gone())

    def place_of(self, client):
        (place,) = self.gateway.open_streams.of_token(client.token)
        return place

    @precondition(lambda self: self.clients)
    @rule(data=st.data())
    def leaves(self, data):
        async def leave(client):
            client.close()

        self.go(data, leave)

    @precondition(lambda self: self.clients)
    @rule(data=st.data())
    def resets(self, data):
        async def reset(client):
            if client.sock is not None:
                linger = struct.pack("ii", 1, 0)
                client.sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
            client.close()

        self.go(data, reset)

    @precondition(lambda self: self.clients)
    @rule(data=st.data())
    def is_evicted(self, data):
        async def evict(client):
            stream = self.place_of(client).stream
            if hasattr(stream, "evict"):
                if stream.group is not None:
                    stream.group.release(stream)
                stream.evict("write_timeout")
                stream.on_ready()
            else:
                stream.disconnect()

        self.go(data, evict)

    @precondition(lambda self: self.clients)
    @rule(data=st.data())
    def is_disconnected(self, data):
        async def disconnect(client):
            assert await self.gateway.disconnect(stream_id=self.place_of(client).id) == 1

        self.go(data, disconnect)

    @precondition(lambda self: self.clients)
    @rule(data=st.data())
    def is_revoked(self, data):
        async def revoke(client):
            assert await self.gateway.revoke(token_id=client.token) == 1

        self.go(data, revoke)

    @precondition(lambda self: self.clients)
    @rule(data=st.data())
    def has_its_request_cancelled(self, data):
        async def cancel(client):
            if client.task is not None:
                client.task.cancel()
            if client.sock is not None:
                client.sock.close()

        self.go(data, cancel)

    @invariant()
    def who_is_there_counts_and_nobody_else(self):
        if not hasattr(self, "gateway"):
            return
        streams = self.gateway.open_streams
        assert len(streams) == len(self.clients)
        users = {client.user for client in self.clients} - {None}
        addresses = {client.address for client in self.clients}
        assert streams._limits.counted == len(users) + len(addresses)


Comings.TestCase.settings = settings(max_examples=25, stateful_step_count=25, deadline=None)
TestComings = Comings.TestCase
