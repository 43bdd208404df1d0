"""What is quoted of a run: the file that is kept, and the published table of it.

``python -m bench.streams.quote`` takes both from the last full run.
"""

from __future__ import annotations

import json
import re
import statistics
import sys
from pathlib import Path
from typing import Any, Final

_ROOT: Final = Path(__file__).resolve().parents[2]
_LAST: Final = _ROOT / "bench" / "results" / "streams.json"
KEPT: Final = _ROOT / "bench" / "figures.json"
"""The figures of the run that is quoted; those of each pass, without the load client's reports."""

PAGE: Final = _ROOT / "docs" / "benchmarks.md"
_PLACE: Final = re.compile(r"<!-- figures -->\n.*?<!-- /figures -->\n", re.DOTALL)

_SERVERS: Final = {
    "tidegate": "`tidegate serve --dev`",
    "tidegate-jwt": "The same, with a token per client",
    "own-fastapi": "`EventStream` in a FastAPI app, `--http tidegate.stream:DetachProtocol`",
    "tidegate-asgi": "Tidegate through plain ASGI",
    "nchan": "nginx with nchan",
    "go": "Go, `net/http`",
    "granian": "granian, RSGI",
    "sse-starlette": "sse-starlette",
    "fastapi-sse": "FastAPI's own SSE",
    "floor": "A bare C server with `epoll`",
}
_COLUMNS: Final = {
    "KiB per idle stream": ("shared/10000/memory/kib",),
    "µs of CPU per new stream": ("shared/10000/connect/us", "shared/1000/connect/us"),
    "µs of CPU per delivery": (
        "shared/1000/20000/cpu",
        "shared/1000/8000/cpu",
        "shared/1000/1500/cpu",
    ),
    "p99 in ms": ("shared/1000/20000/p99", "shared/1000/8000/p99", "shared/1000/1500/p99"),
}
"""The first of each that was measured is shown."""


def quoted(run: dict[str, Any]) -> dict[str, Any]:
    """Return what is kept of a run's JSON."""
    return {name: value for name, value in run.items() if name != "records"}


def table(run: dict[str, Any]) -> str:
    """Return the published table: medians of a run's passes, in Markdown."""
    rows = [["", *_COLUMNS], ["---", *("---:" for _ in _COLUMNS)]]
    for server, name in _SERVERS.items():
        cells = [_cell(run["figures"], server, keys) for keys in _COLUMNS.values()]
        if any(cells):
            rows.append([name, *cells])
    return "".join(f"| {' | '.join(row)} |\n" for row in rows)


def _cell(
    figures: dict[str, dict[str, list[float | None]]], server: str, keys: tuple[str, ...]
) -> str:
    for key in keys:
        there = [value for value in figures.get(key, {}).get(server, ()) if value is not None]
        if there:
            median = float(f"{statistics.median(there):.2g}")  # a third digit is noise
            return f"{median:,.0f}" if median >= 10 else f"{median:.1f}"
    return ""


def main() -> int:
    """Keep the last run, and put its table into docs/benchmarks.md."""
    run = json.loads(_LAST.read_text(encoding="utf-8"))
    if run["quick"]:
        print("the last run was a quick one, whose figures show nothing", file=sys.stderr)
        return 1
    text = json.dumps(quoted(run), indent=1, ensure_ascii=False)
    KEPT.write_text(text + "\n", encoding="utf-8")
    made = f"<!-- figures -->\n{table(run)}<!-- /figures -->\n"
    PAGE.write_text(_PLACE.sub(lambda _: made, PAGE.read_text(encoding="utf-8")), encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main())
