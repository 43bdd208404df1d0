"""Runs the JavaScript clients of runs in Node.js."""

import json
import subprocess

from tests.integration.followers import NODE, PROGRAMS


def run_client(program, *arguments):
    done = subprocess.run(
        [NODE, PROGRAMS / program, *map(str, arguments)],
        capture_output=True,
        text=True,
        timeout=90,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout.splitlines()[-1])
