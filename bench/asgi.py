"""A gateway mounted in Starlette under stock uvicorn, beside a bare ASGI application."""

from __future__ import annotations

import sys
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING

from bench.baseline import find_tidegate, measure_streams
from bench.harness import Benchmark, Options, Report, compare

if TYPE_CHECKING:
    from pathlib import Path

_FLAGS = "--factory --no-access-log --log-level warning --timeout-graceful-shutdown 1 --port"


def _command(factory: str, port: int, _: Path) -> list[str]:
    app = f"bench.streams.servers.asgi_apps:{factory}"
    return [sys.executable, "-m", "uvicorn", app, *_FLAGS.split(), str(port)]


def _run(options: Options) -> Report:
    sides = {
        name: replace(find_tidegate(), command=partial(_command, f"create_{name}"), ping="/ping")
        for name in ("mounted", "bare")
    }
    count = options.size(5000, 500)
    scenario = partial(measure_streams, streams=count, rate=3 * count, shape="shared", warm_up=True)
    targets = {"KiB per idle stream": 1.2, "µs CPU per delivery": 1.2}
    return compare(options, sides, [scenario], targets)


BENCHMARK = Benchmark("asgi", "a mounted gateway beside a bare ASGI application", _run)
