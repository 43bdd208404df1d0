"""Run the tests that exercise dependencies on the oldest versions pyproject.toml allows.

Arguments are passed to pytest. Indirect dependencies resolve to their newest compatible versions,
as they would for a user.
"""

import subprocess
import sys
import tomllib
import venv
from pathlib import Path

from packaging.requirements import Requirement

ROOT = Path(__file__).resolve().parents[1]
VENV = ROOT / ".venv" / "minimum"
# Test tools, installed at the versions in requirements/dev.txt.
TOOLS = {"blockbuster", "cloudevents", "hypothesis", "pytest", "pytest-randomly", "pytest-timeout"}
# Libraries that the tests integrate with. pip picks versions that accept the minimums.
INTEGRATIONS = [
    "alembic",
    "django",
    "fastapi",
    "numpy",
    "opentelemetry-sdk",
    "psycopg[binary]",
    "psycopg2-binary",
    "pymysql",
    "sqlmodel",
]
TESTS = [
    "tests/backends",
    "tests/cli/test_app.py",
    "tests/client/test_publisher.py",
    "tests/config",
    "tests/events",
    "tests/gateway/access",
    "tests/gateway/brokers/test_redis.py",
    "tests/gateway/test_payloads.py",
    "tests/gateway/test_routes.py",
    "tests/live/test_migrations.py",
    "tests/live/test_routes.py",
    "tests/live/test_watch.py",
    "tests/server/test_fast_path.py",
    "tests/stream/test_detach.py",
    "tests/stream/test_protocol.py",
    "tests/test_metrics.py",
]


def pin_minimums() -> list[str]:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    extras = project["optional-dependencies"]
    del extras["http2"]  # It needs a newer uvicorn, which would hide the server's minimum.
    pins = []
    for group in [project["dependencies"], *extras.values()]:
        for requirement in map(Requirement, group):
            if requirement.name == project["name"]:
                continue
            if ">=" not in str(requirement.specifier):
                sys.exit(f"{requirement} has no minimum version. Add one in pyproject.toml.")
            pins.append(str(requirement).replace(">=", "==", 1))
    return pins


def main() -> int:
    minimums = pin_minimums()
    print("Testing with", *minimums, flush=True)
    locked = (ROOT / "requirements" / "dev.txt").read_text("utf-8").splitlines()
    tools = [line for line in locked if line.partition("==")[0] in TOOLS]
    venv.create(VENV, clear=True, symlinks=True)
    python = str(VENV / "bin" / "python")
    install = [sys.executable, "-m", "pip", "--python", python, "install", "-q", "--no-compile"]
    subprocess.run([*install, *minimums, *tools, *INTEGRATIONS, "-e", str(ROOT)], check=True)
    # Old releases use APIs that their own dependencies have since deprecated.
    pytest = [python, "-m", "pytest", "-W", "ignore::DeprecationWarning"]
    return subprocess.call([*pytest, *TESTS, *sys.argv[1:]], cwd=ROOT)


if __name__ == "__main__":
    sys.exit(main())
