"""What `make test` says on a machine where it cannot install system packages."""

import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]

pytestmark = pytest.mark.linux


@pytest.mark.parametrize(
    "scripts",
    [
        pytest.param({}, id="no-apt"),
        pytest.param({"apt-get": "exit 0"}, id="no-sudo"),
        pytest.param({"apt-get": "exit 0", "sudo": "echo denied >&2; exit 1"}, id="sudo-refuses"),
        pytest.param({"apt-get": "exit 100", "sudo": 'exec "$@"'}, id="apt-fails"),
    ],
)
def test_all_missing_programs_are_reported_at_once(scripts, tmp_path):
    checkout = tmp_path / "checkout"
    shutil.copytree(ROOT / "scripts", checkout / "scripts")
    shutil.copy(ROOT / "Makefile", checkout)
    for program in "make", "dirname", "uname", "grep", "find", "head", "env", "true":
        (tmp_path / program).symlink_to(shutil.which(program))
    for program, script in {"id": "echo 1000", **scripts}.items():
        (tmp_path / program).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / program).chmod(0o755)

    result = subprocess.run(
        ["make", "test", f"PATH={tmp_path}"],
        cwd=checkout,
        env={"PATH": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )

    assert result.returncode != 0
    report = result.stderr.partition("missing:")[2]
    for name in "gcc", "Chromium", "curl", "redis-server", "make test-core":
        assert name in report
    assert result.stderr.count("denied") <= 1
