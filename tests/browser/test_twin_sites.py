"""An application cannot tell that Tidegate is running, or that a page is open.

The same users visit a small site with Tidegate and its twin without. See twins/script.py.
"""

import asyncio
import itertools
import math
import re

import httpx
import pytest

from tests.browser.twins.running import Setup, Site
from tests.browser.twins.script import Script
from tests.test_readme import ROOT

pytestmark = [pytest.mark.browser, pytest.mark.server, pytest.mark.linux, pytest.mark.timeout(600)]

MANUAL = ROOT / "docs/reference/footprint.md"
MAX_REFRESHES_OF_A_COUNTER = 3
MAX_CONNECTIONS = 4
MAX_IDLE_LOG_LINES = 5
EXIT_ALLOWANCE_SECONDS = 15  # for a busy machine; a process that waits for a stream takes minutes

# For Django, these have every pair of database, interface, session store and ATOMIC_REQUESTS.
PAIRS = [
    Setup("django", "wal", "gunicorn", "limit", sessions="db", atomic=True),
    Setup("django", "sqlite", "uvicorn", "limit"),
    Setup("django", "postgresql", "gunicorn", "signal"),
    Setup("django", "postgresql", "uvicorn_worker", "limit", atomic=True, lifespan=True),
    Setup("django", "postgresql", "uvicorn", "signal", sessions="db"),
    Setup("flask", "sqlite", "gunicorn", "signal"),
    Setup("flask", "postgresql", "gunicorn", "limit"),
    Setup("fastapi", "sqlite", "uvicorn_worker", "limit"),
    Setup("fastapi", "postgresql", "uvicorn", "signal"),
]


def list_other_setups():
    """Vary every setting. The way to stop and the kind of expiry take turns."""
    turns = itertools.cycle(
        [("limit", True), ("signal", True), ("limit", False), ("signal", True), ("signal", False)]
    )
    for database in "sqlite", "wal", "postgresql":
        for _ in range(2):
            yield Setup("flask", database, "gunicorn", *next(turns))
        for server in "uvicorn", "uvicorn_worker":
            yield Setup("fastapi", database, server, *next(turns))
        servers = ("gunicorn", False), ("uvicorn", False), ("uvicorn_worker", True)
        for (server, lifespan), sessions, atomic in itertools.product(
            servers, ("db", "signed_cookies"), (False, True)
        ):
            yield Setup("django", database, server, *next(turns), sessions, atomic, lifespan)


OTHERS = [
    pytest.param(setup, marks=pytest.mark.long)
    for setup in list_other_setups()
    if setup not in PAIRS
]


async def play(site, browser):
    async with (
        site.run(),
        httpx.AsyncClient(
            base_url=str(site.server), headers={"Connection": "close"}, timeout=60, trust_env=False
        ) as client,
        await browser.new_context(reduced_motion="reduce") as context,
    ):
        script = Script(site, context, client)
        await script.play()
    return script


def list_differences(plain, live):
    """Return a sentence for each thing by which the application could tell."""
    found = [
        f"{name}: {plain.seen[name]!r} without Tidegate, but {value!r} with it"
        for name, value in live.seen.items()
        if value != plain.seen[name]
    ]
    before, after = plain.measured, live.measured
    pauses = math.log2(after["seconds of hits"] / 2 + 1)  # of 2 s, 4 s, 8 s and so on
    allowed_hits = before["hits"] + MAX_REFRESHES_OF_A_COUNTER + pauses
    if after["hits"] > allowed_hits or after["loop warnings"] != 1:
        found.append(f"one visit made {after['hits']} hits and {after['loop warnings']} warnings")
    if len(log := after["idle log"]) > len(before["idle log"]) + MAX_IDLE_LOG_LINES:
        found.append(f"an idle page logged {len(log)} lines, such as {log[-3:]}")
    if after["seconds to exit"] > before["seconds to exit"] + EXIT_ALLOWANCE_SECONDS:
        found.append(f"the process took {after['seconds to exit']:.0f} s to exit")
    if after.get("connections", 0) > MAX_CONNECTIONS:
        found.append(f"Tidegate has {after['connections']} connections")

    documented = set(re.findall(r"`(.+?)`", MANUAL.read_text()))
    for name in sorted((plain.inventory.keys() | live.inventory.keys()) - documented):
        old, new = plain.inventory.get(name), live.inventory.get(name)
        if old != new:
            found.append(f"{MANUAL.name} does not list {name}: {old} became {new}")
    return found


@pytest.mark.parametrize("setup", PAIRS + OTHERS, ids=str)
async def test_a_site_equals_its_twin(browser, postgres, tmp_path, setup):
    async with asyncio.TaskGroup() as tasks:
        runs = [
            tasks.create_task(
                play(Site(setup, tmp_path / name, postgres, is_live=is_live), browser)
            )
            for name, is_live in (("plain", False), ("live", True))
        ]
    plain, live = (run.result() for run in runs)

    # Two broken sites would be equal too.
    assert plain.seen["statuses of Ada's visits"] == [200] * 4
    assert plain.seen["statuses of Ada's posts"] == [302] * 4
    assert [text for _, text in plain.seen["notes"]] == ["first", "second", "third"]
    assert plain.seen["messages"] == ["Saved."]
    assert plain.seen["status after the logout"] == 403
    assert plain.seen["the process exited"]

    differences = list_differences(plain, live)
    assert not differences, "\n".join(differences)
