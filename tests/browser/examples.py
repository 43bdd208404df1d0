"""Copies and runs the programs in examples/."""

import os
import shlex
import shutil
import subprocess
import sys

from tests.support.manual import ROOT

TIMEOUT_MS = 120_000


def copy_example(name):
    ignore = shutil.ignore_patterns("*.db*", "history", "__pycache__")
    shutil.copytree(ROOT / "examples" / name, ".", ignore=ignore, dirs_exist_ok=True)


def run_python(arguments, **env):
    subprocess.run([sys.executable, *shlex.split(arguments)], check=True, env=os.environ | env)
