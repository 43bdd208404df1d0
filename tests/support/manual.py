"""Reads and runs the fenced examples of README.md and docs/."""

import itertools
import os
import re
import subprocess
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]

TIMEOUT = 120


@dataclass(frozen=True)
class Fence:
    page: Path
    language: str
    name: str
    text: str
    before: str

    def __str__(self):
        return f"{self.page.name}:{self.name or self.language}"


def fences(page):
    text = page.read_text(encoding="utf-8")
    found = []
    end = 0
    for match in re.finditer(r"^```(\w+) ?(\S*)\n(.*?)^```$", text, re.MULTILINE | re.DOTALL):
        found.append(Fence(page, match[1], match[2], match[3], text[end : match.start()].strip()))
        end = match.end()
    return found


def tutorial_steps(framework):
    """Return the fences of a tutorial's complete example, which precedes its excerpts."""
    found = fences(ROOT / f"docs/start/{framework}.md")
    return [*itertools.takewhile(lambda fence: "## Add it to your" not in fence.before, found)]


# tests/live/test_examples.py runs the tutorials and live_list.py.
TUTORIALS = {name: tutorial_steps(name) for name in ("fastapi", "django", "flask")}


def environment(**more):
    return os.environ | more | {"PYTHONUNBUFFERED": "1", "PYTHONWARNINGS": "error", "NO_COLOR": "1"}


def lay_out(page, folder):
    """Write the files that a page shows."""
    for fence in fences(page):
        if fence.name and fence.language != "diff":
            (folder / fence.name).write_text(fence.text, encoding="utf-8")


def run(command, cwd, **variables):
    done = subprocess.run(
        command,
        cwd=cwd,
        env=environment(**variables),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=TIMEOUT,
        check=False,
    )
    assert done.returncode == 0, f"{command}: {done.stdout}\n{done.stderr}"
    return done.stdout
