"""Clients that write events, and read them across disconnects and restarts."""

import asyncio
import json
import random
import time
from contextlib import aclosing, suppress
from dataclasses import dataclass, field

from tests.soak.connections import NETWORK_ERRORS, Connection
from tests.soak.shortened import HISTORY_TTL

ABSENCE = 1.5 * HISTORY_TTL  # seconds, so that an absent client misses expired events
ENDED_BY_RESTART = "runs that a restart ended"
TIMEOUT = 180  # seconds without progress


@dataclass
class Reader:
    """One client's progress through the events that are numbered from 1 to ``last``."""

    last: int
    stays: bool = False  # it reads from the steady node, and never leaves by itself
    seen: int = 0
    cursor: str = ""
    may_skip: bool = False  # a resync came after the last event
    is_finished: bool = False
    created: float = field(default_factory=time.monotonic)
    opened: asyncio.Event = field(default_factory=asyncio.Event)

    @property
    def may_have_expired(self):
        """Whether it is old enough to have missed events that the history no longer has."""
        return time.monotonic() - self.created > HISTORY_TTL

    def receive(self, frame):
        """Take a frame, and return the name under which to count it, if any."""
        self.cursor = frame.get("id", self.cursor)
        kind = frame.get("event")
        if kind == "stream_open":
            self.opened.set()
        elif kind == "state_resync_required":
            self.may_skip = True
            self.is_finished = not self.stays  # a page would load its data again
            return "resyncs after an expiry" if self.may_have_expired else "other resyncs"
        elif kind == "query_result":
            self._advance(len(json.loads(frame["data"])["data"]["result"]))
            return "query results"
        elif kind in ("step", "item.created"):
            data = json.loads(frame["data"])
            return self._receive_event(data.get("data", data)["n"])
        elif kind == "run_failed":
            return self._receive_failure(json.loads(frame["data"]).get("code"))
        elif kind in ("run_finished", "session_closed") and not self.may_skip:
            self.is_finished = True
            return "gaps"  # or the reader would have finished at the last event
        return None

    def _receive_failure(self, code):
        if code == "interrupted":  # only this stream has ended
            return "interrupted streams"
        self.is_finished = True
        if code in ("producer_lost", "shutdown", "timeout"):
            return ENDED_BY_RESTART
        if code == "history_lost" and self.may_have_expired:
            return "expired runs"
        return "failed runs"

    def _receive_event(self, n):
        if n == self.seen + 1 or self.may_skip:
            outcome = "events"
        elif n > self.seen:
            outcome = "gaps"
        else:
            outcome = "duplicates"
        self.may_skip = False
        self._advance(n)
        return outcome

    def _advance(self, n):
        self.seen = n
        self.is_finished = n >= self.last


class Clients:
    """Sends most requests to the first node, and counts what happens in ``tally``."""

    def __init__(self, nodes, tally):
        self._nodes = nodes
        self._tally = tally
        self._vanished = set()  # the tasks that hold the sockets of vanished clients
        self.absence = ABSENCE
        self.restarted_at = 0.0  # when the last restart ended; infinite during one

    async def close(self):
        for task in self._vanished:
            task.cancel()
        await asyncio.gather(*self._vanished, return_exceptions=True)

    def _choose_node(self):
        return self._nodes[-1] if random.random() < 0.3 else self._nodes[0]

    async def call(self, method, path, body=None, headers=None):
        """Repeat an idempotent request until it succeeds."""
        headers = {"Content-Type": "application/json", **(headers or {})}
        data = b"" if body is None else json.dumps(body).encode()
        async with asyncio.timeout(TIMEOUT):
            while True:
                with suppress(*NETWORK_ERRORS):
                    if await self._try_call(method, path, headers, data):
                        return
                    await asyncio.sleep(1)
                await asyncio.sleep(0.05)

    async def _try_call(self, method, path, headers, data):
        node = self._choose_node()
        idle = node.idle_connections
        connection = idle.pop() if idle else await Connection.open(node.port)
        try:
            status = await connection.request(method, path, headers, data)
            reply = await connection.read_body()
        except BaseException:
            connection.close()
            raise
        if connection.is_reusable:
            idle.append(connection)
        else:
            connection.close()
        if status >= 300 or b'"error"' in reply:
            self._tally[f"failed calls with status {status}"] += 1
            return False
        return True

    async def write_for(self, path, reader, write, headers=None):
        """Open a stream, and then call ``write`` with the number of each event."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self.follow(path, reader, headers))
            await reader.opened.wait()
            for n in range(1, reader.last + 1):
                await write(n)
                await asyncio.sleep(1 if reader.stays else 0.4)

    async def start_and_follow(self, path, reader):
        await self.call("POST", path)
        await self.follow(path, reader)

    async def follow(self, path, reader, headers=None):
        """Read all of a reader's events, resuming as often as it takes."""
        try:
            async with asyncio.timeout(TIMEOUT) as deadline:
                while not reader.is_finished:
                    pause = 0.5
                    with suppress(*NETWORK_ERRORS):
                        pause = await self._read(path, reader, headers or {}, deadline)
                    await asyncio.sleep(pause)
        except TimeoutError:
            raise TimeoutError(f"{path} stalled: {reader}") from None

    async def _read(self, path, reader, headers, deadline):
        """Use one connection, and return the seconds until the next."""
        headers = {"Accept": "text/event-stream", **headers}
        if reader.cursor:
            headers["Last-Event-ID"] = reader.cursor
        node = self._nodes[0] if reader.stays else self._choose_node()
        connection = await Connection.open(node.port)
        try:
            status = await connection.request("GET", path, headers)
            self._tally["resumes" if reader.cursor else "streams"] += 1
            if status == 404:
                self._tally["expired runs" if reader.may_have_expired else "gaps"] += 1
                reader.is_finished = True
                return 0
            if status != 200:
                self._tally[f"streams refused with status {status}"] += 1
                return 2
            leaves = await self._read_frames(connection, reader, deadline)
            if leaves:
                leaving, connection = connection, None
                return self._leave(leaving, reader)
        finally:
            if connection:
                connection.close()
        return 0 if reader.is_finished else 1

    async def _read_frames(self, connection, reader, deadline):
        """Return whether the client leaves before it has finished."""
        async with aclosing(connection.read_frames()) as frames:
            async for frame in frames:
                seen = reader.seen
                outcome = reader.receive(frame)
                if outcome == ENDED_BY_RESTART and self.restarted_at < reader.created:
                    outcome = "failed runs"
                if outcome:
                    self._tally[outcome] += 1
                if reader.is_finished:
                    return False
                if reader.seen > seen:
                    deadline.reschedule(asyncio.get_running_loop().time() + TIMEOUT)
                    if not reader.stays and random.random() < 0.25:
                        return True
        return False

    def _leave(self, connection, reader):
        way = random.choice(["closed", "reset", "vanished"])
        self._tally[f"clients that {way}"] += 1
        if way == "vanished":
            task = asyncio.create_task(connection.vanish(self.absence))
            self._vanished.add(task)
            task.add_done_callback(self._vanished.discard)
        elif way == "reset":
            connection.reset()
        else:
            connection.close()
        if random.random() < 0.1:
            return self.absence
        return random.uniform(0, 2)
