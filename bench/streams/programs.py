"""The programs that are compiled at the start of a run: the load client, the floor, Go's server."""

from __future__ import annotations

import os
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

from bench.streams.place import go_program

HERE = Path(__file__).resolve().parent
BUILD = HERE / "build"


class BuildFailed(Exception):
    """A compiler is missing or did not like what it got."""


@dataclass(frozen=True)
class Programs:
    """Where they are; ``go`` is None where there is no Go."""

    load: Path
    floor: Path
    go: Path | None


def build(*, with_go: bool = True) -> Programs:
    """Compile what is older than its source, into a folder that git ignores.

    Raises:
        BuildFailed: gcc or Go failed; the message has what they said.
    """
    BUILD.mkdir(exist_ok=True)
    go = go_program() if with_go else None
    return Programs(
        load=_c(HERE / "load" / "sse_load.c"),
        floor=_c(HERE / "floor" / "floor.c"),
        go=None if go is None else _go(go, HERE / "servers" / "go_http.go"),
    )


def nchan_module() -> Path | None:
    """nginx's module nchan, where Debian's package puts it; None without it or without nginx."""
    module = Path("/usr/lib/nginx/modules/ngx_nchan_module.so")
    return module if module.exists() and shutil.which("nginx") else None


def _c(source: Path) -> Path:
    command = ["gcc", "-std=c23", "-O2", "-Wall", "-Wextra", "-pthread"]
    return _compile(source, [*command, str(source), "-o"], os.environ)


def _go(go: str, source: Path) -> Path:
    environment = os.environ | {"GOCACHE": str(BUILD / "go-cache"), "GO111MODULE": "off"}
    # Behind the flags: `go build -o OUT SOURCE`.
    return _compile(source, [go, "build", "-o"], environment, behind=[str(source)])


def _compile(
    source: Path,
    command: list[str],
    environment: os._Environ[str] | dict[str, str],
    *,
    behind: list[str] | None = None,
) -> Path:
    built = BUILD / source.stem
    if built.exists() and built.stat().st_mtime >= source.stat().st_mtime:
        return built
    # Beside it first: another run may be using the old one.
    fresh = built.with_suffix(f".{os.getpid()}")
    try:
        done = subprocess.run(
            [*command, str(fresh), *(behind or [])],
            env=dict(environment),
            capture_output=True,
            text=True,
            timeout=300,
            check=False,
        )
    except OSError as error:
        raise BuildFailed(f"{command[0]}: {error}") from None
    if done.returncode != 0:
        raise BuildFailed(f"{source.name}: {done.stderr.strip()}")
    fresh.replace(built)
    return built
