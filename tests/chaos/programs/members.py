"""Clients whose channels depend on the membership table, and the transactions that change it.

One event loop records both, so the order of the records tells what came first. Each record is the
name of a method of `MemberOracle`, with its arguments.

A command has these keys:

- ``nodes``: the URLs to connect to. Without any, the members are offline.
- ``busy``: keep changing the memberships, and publishing to the teams.
- ``once``: change each membership now, unless its last change has yet to take effect.
"""

import asyncio
import json
import os
import random
import sys
import time
from contextlib import suppress

import httpx
from sqlalchemy.exc import OperationalError
from sqlalchemy.orm import Session

from tests.chaos.programs.control import confirm, record
from tests.chaos.programs.memberships import MEMBERS, UPDATE, LoginHold, name_team, read_membership
from tests.chaos.programs.writer import Writer
from tests.multinode.support import http_client
from tests.support.servers import eventually
from tidegate.sse import Decoder

LOGIN_WAIT_SECONDS = 1
"""If no login has started by then, as on a frozen node, the removal commits without one."""


class Client:
    """Sends one request at a time. It leaves a stream only when it is told to.

    Attributes:
        teams: those of the latest ``stream_open``; ``None`` before the first, and from the start
            of a change until the next.
    """

    def __init__(self, member, tasks):
        self.member = member
        self.nodes = []
        self.teams = None
        self._cursor = ""
        self._tasks = tasks
        self._task = None
        self._http = None
        self._is_connecting = False  # from the start of a request until it is sent, or fails

    async def connect(self, nodes):
        """Leave the current response, and continue on these nodes, if any."""
        if self._task:
            # If httpx is cancelled while it connects, it can leave the connection open and silent.
            # That would block gunicorn's sync worker.
            await eventually(lambda: not self._is_connecting, 90)
            while self._task.cancel():
                await asyncio.wait([self._task], timeout=0.1)
            await self._http.aclose()
            self._task = None
            record(["leave", self.member])
        self.nodes = nodes
        if nodes:
            self._http = http_client()
            self._task = self._tasks.create_task(self._follow())

    async def _follow(self):
        while True:
            record(["start_request", self.member])
            self._is_connecting = True
            with suppress(httpx.TransportError):
                await self._read(random.choice(self.nodes))
            self._is_connecting = False
            record(["end_request", self.member])
            await asyncio.sleep(random.uniform(0.05, 0.5))

    async def _read(self, node):
        url = f"{node}/v1/stream?member={self.member}"
        headers = {"Last-Event-ID": self._cursor} if self._cursor else {}
        decoder = Decoder(last_event_id=self._cursor)
        hooks = {"trace": self._note_progress}
        async with self._http.stream("GET", url, headers=headers, extensions=hooks) as response:
            if response.is_success:
                async for chunk in response.aiter_raw():
                    for frame in decoder.feed(chunk):
                        self._record_frame(frame.type, json.loads(frame.data))
                    self._cursor = decoder.last_event_id

    async def _note_progress(self, step, _info):
        if step == "http11.receive_response_headers.started":
            self._is_connecting = False

    def _record_frame(self, kind, envelope):
        data = envelope.get("data")
        if kind == "stream_open":
            self.teams = [name for name in data["channels"] if name.startswith("team:")]
            record(["check_open", self.member, self.teams, data.get("poll", False)])
        elif kind == "removed":
            record(["note_removal_event", self.member, data["version"]])
        elif kind == "posted":
            record(["check_message", self.member, envelope["channel"], data["version"]])


class Membership:
    """Removes and adds one member in turn. Every event carries the number of changes so far."""

    def __init__(self, writer, member, tasks):
        self.client = Client(member, tasks)
        self._lock = asyncio.Lock()  # held during a step, and while a command is applied
        self._is_busy = False
        self._writer = writer
        self._member = member
        self._plan = MEMBERS[member]
        self._version = read_membership(writer.engine, member).version

    @property
    def _team(self):
        return name_team(self._member, self._version)

    async def run(self):
        while True:
            await asyncio.sleep(random.uniform(0.1, 0.8))
            async with self._lock:
                if self._is_busy and self.client.nodes:
                    await self._step()

    async def _step(self):
        if random.random() < 0.5:
            await self.change()
        else:
            team = self._team or name_team(self._member, self._version - 1)
            await asyncio.to_thread(self._commit, (team, "posted"))

    async def change(self):
        """Do nothing until the last change has taken effect, because a new event would hide it."""
        client = self.client
        expected = [self._team] if self._team else []
        if client.nodes and client.teams != expected:
            return
        if self._team is None:
            await self._commit_change((f"user:{self._member}", "added"))
        elif self._plan.during_login and client.nodes:
            await self._remove_during_login()
        else:
            await self._remove()

    async def _remove(self):
        channel = self._team if self._plan.on_team_channel else f"user:{self._member}"
        await self._commit_change((channel, "removed"), (self._team, "posted"))

    async def _remove_during_login(self):
        hold = LoginHold(self._member)
        hold.request()
        await self.client.connect(self.client.nodes)
        deadline = time.monotonic() + LOGIN_WAIT_SECONDS
        while not hold.is_held() and time.monotonic() < deadline:  # noqa: ASYNC110 - a file
            await asyncio.sleep(0.02)
        await self._remove()
        if hold.is_held():
            record(["note_held_login", self._member])
            await asyncio.sleep(random.uniform(0, 0.5))  # The broker often has the event by then.
        hold.release()

    async def _commit_change(self, *events):
        self._version += 1
        self.client.teams = None
        record(["start_change", self._member, self._team, self._plan.on_team_channel])
        await asyncio.to_thread(self._commit, *events)
        record(["finish_change", self._member])

    def _commit(self, *events):
        """Store the membership and publish the events in one transaction. Retry until it works."""
        row = {"member": self._member, "version": self._version, "team": self._team}
        data = {"version": self._version}
        while True:
            with suppress(OperationalError), Session(self._writer.engine) as tx:
                tx.execute(UPDATE, row)
                for channel, kind in events:
                    reauthorize = kind != "posted"
                    self._writer.live.publish(tx, channel, kind, data, reauthorize=reauthorize)
                tx.commit()
                return
            time.sleep(0.1)

    async def obey(self, *, nodes, busy, once):
        async with self._lock:
            self._is_busy = busy
            if nodes != self.client.nodes:
                await self.client.connect(nodes)
            if once:
                await self.change()


async def main(writer):
    async with asyncio.TaskGroup() as tasks:
        memberships = [Membership(writer, member, tasks) for member in range(len(MEMBERS))]
        for membership in memberships:
            tasks.create_task(membership.run())
        while True:
            confirm()
            command = json.loads(await asyncio.to_thread(input))
            await asyncio.gather(*(membership.obey(**command) for membership in memberships))


if __name__ == "__main__":
    asyncio.run(main(Writer(sys.argv[1], os.environ["CHAOS_CONFIG"])))
