"""The source of earlier releases, from the Git history."""

import subprocess
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[2]

FIRST_RELEASE = "a7f89c30"  # 0.1.0
LAST_RELEASE = tomllib.loads((ROOT / "tests" / "released.toml").read_text("utf-8"))["commit"]


def check_out(commit, folder):
    """Export a commit's source, and return the directory for ``PYTHONPATH``."""
    archive = subprocess.check_output(["git", "archive", commit, "src"], cwd=ROOT)
    subprocess.run(["tar", "-x"], input=archive, cwd=folder, check=True)
    return folder / "src"
