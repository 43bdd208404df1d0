"""What `@broadcasts` adds to Django's writes."""

# ruff: noqa: PLC0415 - Django is imported only in the measuring processes

from __future__ import annotations

import statistics
import time
import tracemalloc
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from bench.harness import Benchmark, Figures, Options, Report, Table, in_new_process
from tests.support.databases import postgres_server

if TYPE_CHECKING:
    from collections.abc import Callable


def set_up(database: dict[str, Any]) -> list[Any]:
    """Start Django, and return two equal models that are not watched yet."""
    import django
    from django.conf import settings
    from django.core.management import call_command
    from django.db import connection, models

    settings.configure(INSTALLED_APPS=["tidegate.django"], DATABASES={"default": database})
    django.setup()
    call_command("migrate", verbosity=0)
    found = []
    for name in "Unwatched", "Watched":
        body = {"id": models.BigAutoField(primary_key=True), "__module__": __name__}
        body |= {column: models.IntegerField(default=0) for column in ("owner", "version")}
        body["Meta"] = type("Meta", (), {"app_label": "bench", "db_table": name.lower()})
        found.append(type(name, (models.Model,), body))
        with connection.schema_editor() as editor:
            editor.create_model(found[-1])
    return found


def measure_single(rounds: int) -> Figures:
    """Time saves on in-memory SQLite. The fastest round is the least disturbed."""
    from django.db import connection
    from django.test.utils import CaptureQueriesContext

    from tidegate.django import broadcasts

    def fastest(write: Callable[[], object]) -> float:
        times = []
        for _ in range(rounds):
            started = time.process_time()
            for _ in range(20):
                write()
            times.append((time.process_time() - started) / 20 * 1e6)
        return min(times)

    models = set_up({"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"})
    unwatched, watched = (model.objects.create() for model in models)
    base = fastest(unwatched.save)
    broadcasts("user:{owner}")(type(watched))
    figures = {"save without @broadcasts, µs": base}
    for name, row in ("unwatched", unwatched), ("watched", watched):
        figures[f"{name} save, added µs"] = fastest(row.save) - base
        with CaptureQueriesContext(connection) as queries:
            row.save()
        figures[f"{name} save, reads"] = sum(one["sql"].startswith("SELECT") for one in queries)
    return figures


def measure_bulk(url: str, rows: int) -> Figures:
    """Time one UPDATE of all rows, in 100 channels, with its commit."""
    from django.db import connection
    from django.db.models import F

    from tidegate.django import broadcasts, suppress

    parts = urlsplit(url)
    database = {"ENGINE": "django.db.backends.postgresql", "NAME": parts.path[1:]}
    models = set_up(database | {"USER": parts.username, "HOST": parts.hostname, "PORT": parts.port})
    broadcasts("user:{owner}")(models[1])

    def update_all(model: Any, count: int, column: str) -> float:
        table = model._meta.db_table
        with connection.cursor() as cursor, suppress():
            cursor.execute(f"TRUNCATE {table}")
            cursor.execute(
                f"INSERT INTO {table} SELECT n, mod(n, 100), 0 FROM generate_series(1, {count}) n"
            )
            cursor.execute(f"ANALYZE {table}")
        started = time.perf_counter()
        model.objects.update(**{column: F(column) + 1})
        return (time.perf_counter() - started) * 1e3

    figures = {}
    for name, column in ("update", "version"), ("move", "owner"):
        pairs = [[update_all(model, rows, column) for model in models] for _ in range(5)]
        plain, watched = map(statistics.median, zip(*pairs, strict=True))
        figures[f"unwatched {name}, ms"], figures[f"watched {name}, ms"] = plain, watched
        figures[f"{name}, ratio"] = watched / plain
    for count in rows // 4, rows:
        tracemalloc.start()
        update_all(models[1], count, "version")
        figures[f"peak MiB, {count:,} rows"] = tracemalloc.get_traced_memory()[1] / 2**20
        tracemalloc.stop()
    return figures


def _run(options: Options) -> Report:
    single = in_new_process(measure_single, options.size(100, 2))
    rows = options.size(100_000, 8000)
    with postgres_server() as server:
        bulk = in_new_process(measure_bulk, server.create_database(), rows)
    return Report(
        [
            Table("Writing one row", ["", "measured"], list(single.items())),
            Table(f"Updating {rows:,} rows on PostgreSQL", ["", "measured"], list(bulk.items())),
        ]
    )


BENCHMARK = Benchmark("live_django", "what @broadcasts adds to Django's writes", _run)
