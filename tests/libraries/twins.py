"""Runs a program of the shop with and without watching."""

import json
import os
import subprocess
import sys
from pathlib import Path


def run_twins(request, tmp_path, server, program, *arguments):
    """Check that both twins have the same result. Return it, with the events and the warnings."""
    reports = []
    for watched in False, True:
        if server == "sqlite":
            url = f"sqlite:///{tmp_path}/{watched}.db"
        else:
            url = request.getfixturevalue(server).create_database()
        done = subprocess.run(
            [sys.executable, "-m", f"shop.{program}", url, str(watched), *arguments],
            cwd=tmp_path,
            env=os.environ | {"PYTHONPATH": str(Path(__file__).parent)},
            capture_output=True,
            text=True,
            timeout=240,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        reports.append(json.loads(done.stdout))
    plain, watched = reports
    assert watched["result"] == plain["result"]
    return watched["result"], watched["events"], watched["warnings"]


def list_changes(events):
    return [
        f"{channel} {kind.removeprefix('order.')} {data['id']}" for channel, kind, data in events
    ]
