"""Where it is measured: network namespace, cores, open files, versions."""

from __future__ import annotations

import os
import platform
import re
import resource
import shutil
import subprocess
import sys
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path
from typing import TYPE_CHECKING

from bench import harness

if TYPE_CHECKING:
    from collections.abc import Sequence


_INSIDE = "TIDEGATE_BENCH_NAMESPACE"
_CUBIC = """
ip link set lo up
for to in 127.0.0.0/8 127.0.0.1; do
    ip route replace local $to dev lo proto kernel scope host src 127.0.0.1 table local \\
        congctl cubic
done
exec "$@"
"""

Cores = tuple[int, int]
"""The core of the server and that of the client."""


def missing_tools() -> list[str]:
    """What cannot be done without: names of programs that are not there."""
    if sys.platform != "linux":
        return ["Linux"]
    return [tool for tool in ("gcc", "taskset") if shutil.which(tool) is None]


def enter_namespace(arguments: Sequence[str]) -> str:
    """Go into a private network namespace with cubic on loopback, where that is allowed.

    The process is replaced by one that runs ``python -m bench.streams`` with ``arguments``; this
    returns only in that one, or where there is none.

    Returns:
        A sentence that says what is measured over.
    """
    if os.environ.get(_INSIDE):
        return "a private network namespace, cubic on its loopback"
    if os.geteuid() != 0:
        reason = "not root"
    elif shutil.which("unshare") is None or shutil.which("ip") is None:
        reason = "no unshare or ip here (packages util-linux and iproute2)"
    elif (tried := _run("unshare", "-n", "sh", "-c", _CUBIC, "sh", "true")) is not None:
        reason = f"unshare failed: {tried}"
    else:
        again = [sys.executable, "-m", "bench.streams", *arguments]
        os.execvpe(
            "unshare",
            ["unshare", "-n", "sh", "-c", _CUBIC, "sh", *again],
            os.environ | {_INSIDE: "1"},
        )
    return (
        f"NO private network namespace ({reason}): the machine's own loopback with "
        f"{congestion_control()}, whose timers are measured too unless it is cubic"
    )


def _run(*command: str) -> str | None:
    """Run it; None if it went well, else what it said."""
    done = subprocess.run(command, capture_output=True, text=True, timeout=20, check=False)
    return None if done.returncode == 0 else (done.stderr.strip() or f"status {done.returncode}")


def congestion_control() -> str:
    """The default of this network namespace."""
    try:
        path = Path("/proc/sys/net/ipv4/tcp_congestion_control")
        return path.read_text(encoding="ascii").strip()
    except OSError:
        return "unknown"


def raise_open_files() -> int:
    """Raise the soft limit of open files to the hard one; the programs started inherit it."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    return hard


def environment(*, network: str, cores: Cores, open_files: int) -> dict[str, object]:
    """Versions of everything, kernel, CPU."""
    place = harness.environment()
    packages = dict(place["packages"]) if isinstance(place["packages"], dict) else {}
    for name in ("fastapi", "sse-starlette", "granian", "pydantic", "anyio"):
        try:
            packages[name] = metadata.version(name)
        except metadata.PackageNotFoundError:
            packages[name] = "absent"
    return {
        **place,
        "packages": packages,
        "programs": {
            "gcc": _version("gcc", "-dumpfullversion"),
            "nginx": _version("nginx", "-v", among=r"nginx/(\S+)"),
            "nchan": _version("dpkg-query", "-W", "-f", "${Version}", "libnginx-mod-nchan"),
            "go": _version(go_program() or "go", "version", among=r"go(\d\S*)"),
        },
        "kernel": platform.version(),
        "network": network,
        "cores": {"server": cores[0], "client": cores[1], "there are": os.cpu_count()},
        "open files": open_files,
    }


@dataclass(frozen=True)
class Processors:
    """What the machine's processors have done since it began, in any unit.

    Attributes:
        time: all of it.
        stolen: the part in which the host of this virtual machine had them do something else.
    """

    time: float
    stolen: float

    @classmethod
    def now(cls, stat: str | None = None) -> Processors:
        """Read it from ``/proc/stat``, or from its text."""
        text = Path("/proc/stat").read_text(encoding="ascii") if stat is None else stat
        # user nice system idle iowait irq softirq steal; what follows is in the first two.
        ticks = [float(word) for word in text.split("\n", 1)[0].split()[1:9]]
        return cls(time=sum(ticks), stolen=ticks[7])

    def stolen_since(self, before: Processors) -> float:
        """Return the part of the time since then that was stolen, from 0 to 1."""
        return (self.stolen - before.stolen) / max(1.0, self.time - before.time)


def go_program() -> str | None:
    """Go, on the PATH or where its own installation puts it."""
    return shutil.which("go") or shutil.which("/usr/local/go/bin/go")


def _version(*command: str, among: str = r"(\S+)") -> str:
    try:
        done = subprocess.run(command, capture_output=True, text=True, timeout=20, check=False)
    except OSError:
        return "absent"
    found = re.search(among, done.stdout + done.stderr)
    return found[1] if done.returncode == 0 and found else "absent"
