"""A frozen clock stalls no relay and no stream, during the freeze or after it."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.live.helpers import sync_url

pytestmark = pytest.mark.timeout(300)


def run(url, scenario):
    program = Path(__file__).with_name("shop") / "frozen.py"
    command = [sys.executable, program, sync_url(url).render_as_string(False), scenario]
    done = subprocess.run(command, capture_output=True, text=True, timeout=180, check=False)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


@pytest.mark.parametrize("database_url", ["sqlite", "postgresql"], indirect=True)
@pytest.mark.parametrize("scenario", ["stream_with_fastapi", "poll_with_flask"])
def test_events_arrive(database_url, scenario):
    events = run(database_url, scenario)
    assert [event["id"] for event in events] == [1, 2, 3, 4, 5]
    frozen = [events[index]["due"] for index in (0, 1, 3)]
    assert frozen == ["2024-03-01T12:00:00", "2024-03-01T13:00:00", "2090-01-01T00:00:00"]


def test_a_handler_and_the_applications_timers_run():
    assert run("sqlite://", "handle_and_tick") == "2024-03-01T12:00:00+00:00"
