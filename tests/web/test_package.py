"""The npm package: its unit tests, and its archive in an empty project."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.web.support import PACKAGE

PROGRAM = """
import { connect, type StreamEvent } from "tidegate";
import { connectShared } from "tidegate/shared";

const stream: AsyncIterable<StreamEvent> = connect("http://127.0.0.1/", { channels: [] });
// @ts-expect-error name and onEvent are required
const misuse = () => connectShared("/v1/stream", { channels: [] });
console.log(typeof stream, typeof connectShared);
"""


def run(folder, *command):
    env = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    done = subprocess.run(command, cwd=folder, env=env, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_unit_tests_pass():
    run(PACKAGE, "npm", "test")


@pytest.mark.backends
@pytest.mark.timeout(180)
def test_archive_installs_and_type_checks(tmp_path):
    run(PACKAGE, "npm", "pack", "--pack-destination", tmp_path)
    (tmp_path / "package.json").write_text('{"type": "module"}')
    (tmp_path / "main.ts").write_text(PROGRAM)
    run(tmp_path, "npm", "install", "--offline", "--no-audit", *tmp_path.glob("*.tgz"))
    run(tmp_path, PACKAGE / "node_modules/.bin/tsc", "--strict", "--module", "nodenext", "main.ts")
    assert run(tmp_path, "node", "main.js") == "object function\n"
