"""Plays the script on a site and on its twin, and compares what they saw."""

import asyncio
import math
import re

import httpx

from tests.browser.twins.running import Site
from tests.browser.twins.script import Script
from tests.support.manual import ROOT

MANUAL = ROOT / "docs/reference/footprint.md"
HOOKS = ROOT / "src/tidegate/_internal/hooks.md"
MAX_REFRESHES_OF_A_COUNTER = 3
MAX_CONNECTIONS = 4
MAX_IDLE_LOG_LINES = 5
EXIT_ALLOWANCE_SECONDS = 15  # for a busy machine; a process that waits for a stream takes minutes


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
    """Describe each difference by which the application could detect Tidegate."""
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

    documented = set(re.findall(r"`(.+?)`", MANUAL.read_text() + HOOKS.read_text()))
    for name in sorted((plain.inventory.keys() | live.inventory.keys()) - documented):
        old, new = plain.inventory.get(name), live.inventory.get(name)
        if old != new:
            found.append(f"{MANUAL.name} and {HOOKS.name} do not list {name}: {old} became {new}")
    return found


async def compare_with_twin(browser, postgres, tmp_path, setup):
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
    if setup.server == "uwsgi":
        assert "WARNING site the process has run its exit hook" in plain.seen["warnings"]

    differences = list_differences(plain, live)
    assert not differences, "\n".join(differences)
