"""Tidegate as a user installs it: from a wheel, in a new virtual environment."""

import os
import shutil
import subprocess
import sys
import venv
from pathlib import Path

ROOT = Path(__file__).parents[2]


def _run_pip(*arguments: str | Path) -> None:
    # With the checkout on PYTHONPATH, pip would consider Tidegate installed.
    env = os.environ | {"PYTHONPATH": ""}
    subprocess.run([sys.executable, "-m", "pip", "--quiet", *arguments], check=True, env=env)


def build_wheel(folder: Path) -> Path:
    """Build a wheel in `folder` from a temporary copy of the source, and return it."""
    source = folder / "source"
    ignore = shutil.ignore_patterns("__pycache__", "*.egg-info", "*.so")
    shutil.copytree(ROOT / "src", source / "src", ignore=ignore)
    for name in "pyproject.toml", "setup.py", "README.md", "LICENSE":
        shutil.copy(ROOT / name, source)
    _run_pip("wheel", "--no-deps", "--wheel-dir", folder, source)
    shutil.rmtree(source)
    (wheel,) = folder.glob("*.whl")
    return wheel


def create_environment(folder: Path, *requirements: str) -> Path:
    """Install `requirements` at their pinned versions in a new venv, and return its ``bin``."""
    venv.create(folder, symlinks=True)
    pins = ROOT / "requirements/dev.txt"
    _run_pip("--python", folder, "install", "--no-compile", "--constraint", pins, *requirements)
    return folder / "bin"
