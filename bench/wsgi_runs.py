"""Answers from a Flask view: the runs guide's example, on PostgreSQL and one sync worker."""

from __future__ import annotations

import asyncio
import json
import statistics
import tempfile
import time
from pathlib import Path
from typing import NamedTuple

from bench.harness import Benchmark, Figures, Options, Report, Table
from tests.support.databases import postgres_server
from tests.sync_runs.running import build_question, read_deltas, run_site, write_words

_TOKENS_PER_SECOND = 30
_TIMEOUT = 120.0


class Answer(NamedTuple):
    first_token_ms: float
    seconds: float
    is_complete: bool


async def _send(
    port: int, path: str, body: object = None
) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    data = json.dumps(body).encode() if body else b""
    head = (
        f"{'POST' if body else 'GET'} {path} HTTP/1.0\r\nContent-Type: application/json\r\n"
        f"Content-Length: {len(data)}\r\n\r\n"
    )
    writer.write(head.encode() + data)
    return reader, writer


async def _ask(port: int, name: str, words: int, pause: float) -> Answer:
    started = time.perf_counter()
    first_token = 0.0
    text = ""
    reader, writer = await _send(port, "/api/chat", build_question(name, words=words, pause=pause))
    async with asyncio.timeout(_TIMEOUT):
        async for line in reader:
            text += "".join(read_deltas([line.decode()]))
            if text and not first_token:
                first_token = time.perf_counter() - started
    writer.close()
    is_complete = text == write_words(name, words) + "finish"
    return Answer(1000 * first_token, time.perf_counter() - started, is_complete)


async def _time_pages(port: int, seconds: float) -> list[float]:
    """Load an empty chat, which takes one query, and return the milliseconds of each request."""
    waits = []
    deadline = time.perf_counter() + seconds
    while (started := time.perf_counter()) < deadline:
        reader, writer = await _send(port, "/api/chat/unrelated")
        await asyncio.wait_for(reader.read(), _TIMEOUT)
        writer.close()
        waits.append(1000 * (time.perf_counter() - started))
        await asyncio.sleep(0.02)
    return waits


def _find_p95(values: list[float]) -> float:
    return statistics.quantiles(values, n=20)[-1]


async def _measure(port: int, count: int, seconds: int) -> tuple[Figures, list[Answer]]:
    await _ask(port, "cold", 1, 0)
    # The model's first token is ready at once, and the view first saves the question.
    warm = [(await _ask(port, f"warm{number}", 2, 0)).first_token_ms for number in range(count)]
    idle = await _time_pages(port, seconds / 2)
    words = seconds * _TOKENS_PER_SECOND
    tasks = []
    for number in range(count):
        tasks.append(asyncio.create_task(_ask(port, f"a{number}", words, 1 / _TOKENS_PER_SECOND)))
        await asyncio.sleep(0.04)
    busy = await _time_pages(port, seconds / 2)
    at_once = sum(not task.done() for task in tasks)
    answers = await asyncio.gather(*tasks)
    figures = {
        "answers at once": at_once,
        "tokens/s of the slowest answer": words / max(answer.seconds for answer in answers),
        "first token p50, ms": statistics.median(warm),
        "first token p95, ms": _find_p95(warm),
        "page p50 while idle, ms": statistics.median(idle),
        "page p95 while idle, ms": _find_p95(idle),
        "page p50 with answers, ms": statistics.median(busy),
        "page p95 with answers, ms": _find_p95(busy),
    }
    return figures, answers


def _run(options: Options) -> Report:
    count = options.size(100, 5)
    with (
        postgres_server() as server,
        tempfile.TemporaryDirectory() as folder,
        run_site(Path(folder), "flask", url=server.create_database()) as site,
    ):
        figures, answers = asyncio.run(_measure(site.server.address[1], count, options.size(20, 2)))
        saved = sum(len(site.load_answers(f"a{number}")) for number in range(count))
    report = Report([Table("one sync worker", ["", "measured"], list(figures.items()))])
    report.check("every answer is complete", good=all(answer.is_complete for answer in answers))
    report.check("every answer is saved", good=saved == count)
    slowdown = figures["page p95 with answers, ms"] / figures["page p95 while idle, ms"]
    report.limit("the page's p95 with answers", slowdown, 2, "times")
    report.limit("first token p50", figures["first token p50, ms"], 50, "ms")
    return report


BENCHMARK = Benchmark("wsgi_runs", "100 answers from a Flask view on one sync worker", _run)
