"""Print this environment's packages as constraints, with the reason for each that is outdated."""

import json
import subprocess
import sys
from importlib import metadata

from packaging.requirements import Requirement
from packaging.utils import canonicalize_name


def explain_outdated(name: str, latest: str) -> str:
    """Name the packages that exclude the latest release."""
    limits = {
        f"{dependent.name} needs {requirement.specifier}"
        for dependent in metadata.distributions()
        for requirement in map(Requirement, dependent.requires or [])
        if canonicalize_name(requirement.name) == name and latest not in requirement.specifier
    }
    return "; ".join(sorted(limits)) or "limited in pyproject.toml, or not installable yet"


def main() -> None:
    command = [sys.executable, "-m", "pip", "list", "--outdated", "--format=json"]
    outdated = json.loads(subprocess.check_output(command, timeout=900))
    latest = {canonicalize_name(row["name"]): row["latest_version"] for row in outdated}
    installed = {canonicalize_name(found.name): found.version for found in metadata.distributions()}
    print("# Constraints for the tools and the extras, written by `make lock`. Do not edit.")
    for name, version in sorted(installed.items()):
        if name in latest:
            print(f"{name}=={version}  # {explain_outdated(name, latest[name])}")
        elif name != "tidegate":
            print(f"{name}=={version}")


if __name__ == "__main__":
    main()
