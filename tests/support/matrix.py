"""The repeats of a behaviour, which get the marker `matrix` and are left out of CI.

A repeat is a case of a parametrized test: the same test on a further server, driver, framework
or seed. The rules never take a test's last case out of CI, nor a case of `make test`.
Elsewhere, a test has its own ``pytest.mark.matrix``.
"""

import re
from fnmatch import fnmatchcase
from typing import NamedTuple


class Rule(NamedTuple):
    """Shell patterns for the id of a case, which is the text between its brackets."""

    moves: tuple[str, ...] = ("*",)
    keeps: tuple[str, ...] = ()

    def is_repeat(self, case):
        if any(fnmatchcase(case, pattern) for pattern in self.keeps):
            return False
        return any(fnmatchcase(case, pattern) for pattern in self.moves)


def keep(*patterns):
    return Rule(keeps=patterns)


def move(*patterns):
    return Rule(moves=patterns)


# Tests of contracts, failovers, logins and disclosure stay whole, whatever the rules say.
# They are recognized by these words in their path or name.
ALWAYS_IN_CI = re.compile(
    "contract|failover|login|logout|disclos|leak|secret|password|private|revo[ck]|tenant"
    "|other_users|permission|authoriz|only_the_chosen"
)

OTHER_DATABASES = "*mariadb*", "*postgres18*"
# Like PostgreSQL and a single Redis, which stay, these store a run's events.
OTHER_BROKERS = "*nats*", "*pgbouncer*", "*redis-sentinel*", "*redis-cluster*"
KEEP_ALL = keep("*")
# For tests that concern neither SQLite's log nor its locks.
ONLY_POSTGRESQL = move("*sqlite*", *OTHER_DATABASES)
TWIN_SCENARIOS = (
    "*-psycopg-after_trigger",
    "*-pymysql-after_trigger",
    "sqlite-sqlite3-after_trigger",
    "sqlite-pysqlite-after_trigger",
    "postgres-psycopg-before_trigger",
    "postgres-psycopg-hidden_columns",
    "postgres-psycopg-row_security",
    "postgres-psycopg-1001_rows",
)

# An entry is a directory, a file or a function. The most specific one applies.
RULES = {
    ".": move(*OTHER_DATABASES),
    "agents/test_providers.py::test_stop_closes_the_connection": keep(
        "fastapi-text-*", "flask-reasoning-*"
    ),
    "browser/test_deploys.py::test_two_releases_answer_at_random": keep(
        "*-True-django", "*-False-flask"
    ),
    "browser/test_django_live.py": keep("runserver-sqlite", "asgi-postgres"),
    "browser/test_follow_examples.py": move("gunicorn-6"),
    "browser/test_forms.py::test_edited_form_submits_what_its_twin_does": keep("0-50"),
    "browser/test_http2.py": keep("nginx/tidegate.conf", "caddy/short.Caddyfile"),
    "browser/test_jinja_pages.py::test_a_draft_waits_until_its_form_is_reset": keep("flask"),
    "browser/test_morph.py::test_random_responses_and_script_changes": keep("0-100"),
    "browser/test_twin_sites.py": keep(
        "django-wal-gunicorn-*", "flask-postgresql-*", "fastapi-postgresql-*"
    ),
    "browser/test_visits.py": move("*memory", "*sqlite", "*nats", "django-asgi"),
    # The case on Redis has the faults of all the others, and two more.
    "browser/test_visits.py::test_no_commit_before_the_stream_opens_is_missed": keep("*-redis"),
    "browser/test_visits.py::test_two_tabs_that_count_their_visits_slow_down": keep(
        "django-wsgi", "fastapi"
    ),
    "capture/test_cursor_twins.py": KEEP_ALL,
    "capture/test_django_twins.py": keep(
        "*-psycopg-plain", "*-pymysql-plain", "sqlite-*-plain", *TWIN_SCENARIOS
    ),
    "capture/test_sqlalchemy_twins.py": keep(
        "*-psycopg-plain",
        "*-pymysql-plain",
        "postgres-asyncpg-plain",
        "sqlite-pysqlite-plain",
        *TWIN_SCENARIOS,
    ),
    "chaos/test_end_to_end.py": keep("sentinel", "sqlite"),
    "cli/test_doctor.py::test_the_example_configurations_pass": move("*/short.*"),
    "django_live/test_load.py": ONLY_POSTGRESQL,
    "django_live/test_project.py": ONLY_POSTGRESQL,
    "django_live/test_unwatched.py::test_refresh_logs_the_missing_lines_once": keep("asgi"),
    "django_live/test_writes.py": Rule(moves=OTHER_DATABASES, keeps=("*ConcurrentMoves*",)),
    "events/outbox/test_batches.py": ONLY_POSTGRESQL,
    "events/outbox/test_commit_to_client.py": KEEP_ALL,
    "events/outbox/test_fencing.py::test_expired_lease_fences_row_updates": KEEP_ALL,
    "events/outbox/test_handlers.py": ONLY_POSTGRESQL,
    "events/outbox/test_lanes.py": ONLY_POSTGRESQL,
    "events/outbox/test_changed_patterns.py": ONLY_POSTGRESQL,
    "events/outbox/test_operations.py": ONLY_POSTGRESQL,
    "events/outbox/test_relay.py": ONLY_POSTGRESQL,
    "events/outbox/test_relay.py::test_four_relays_keep_each_key_in_order_through_failures": (
        KEEP_ALL
    ),
    "events/outbox/test_repair.py": ONLY_POSTGRESQL,
    "events/outbox/test_timeouts.py::test_a_timed_out_append_is_stored_once": ONLY_POSTGRESQL,
    "events/outbox/test_transactions.py": KEEP_ALL,
    "events/transports/durable/test_inbox.py": move("*-sqlite", *OTHER_DATABASES),
    "events/transports/durable/test_operations.py": move("nats"),
    "integration/test_drain.py": move("*-1", "uvicorn on h11*", "uvicorn's own protocol"),
    "integration/test_proxies.py": move("*/short.*"),
    "integration/test_proxies.py::test_events_are_not_buffered": move("*/short.*-HTTP/1.1"),
    "libraries/test_django_libraries.py": keep("postgres-*"),
    "libraries/test_frozen_clock.py": ONLY_POSTGRESQL,
    "live/service/test_sleep_presence.py": keep("postgresql-0", "sqlite-5"),
    "live/test_migrations.py": ONLY_POSTGRESQL,
    # browser/test_queries.py runs the same site and faults on FastAPI.
    "live/test_two_workers.py::test_every_viewer_ends_equal_to_the_database": keep("django-wsgi-*"),
    "live/writes/test_concurrent_moves.py": KEEP_ALL,
    "live/writes/test_large_writes.py::test_moving_many_parents": keep("indexed_and_analyzed_*"),
    "live/writes/test_large_writes.py::test_rows_under_many_parents": keep("never_analyzed-*"),
    "live/writes/test_watch.py": KEEP_ALL,
    "multinode/test_nodes.py": move("pgbouncer", "redis-sentinel", "redis-cluster", "8-nats"),
    "multinode/test_nodes.py::test_client_resumes_on_another_node_after_a_drain": KEEP_ALL,
    "queries/test_query_differences.py": move("[2-5]-sqlite"),
    "recovery/test_startup.py": move("relay", *OTHER_DATABASES),
    "runs": move(*OTHER_BROKERS),
    "runs/test_clients.py::test_ai_sdk_reports_a_killed_producer": keep("redis"),
    "runs/test_runs.py::test_a_run_is_kept_whole_and_resumes": KEEP_ALL,
    "sync_runs/test_own_format.py::test_the_body_is_what_the_generator_yields": move("*-gthread"),
    "test_windows.py": move("fastapi-postgresql", "flask-sqlite"),
}


def mark_repeats(function, entries, cases):
    """Mark the repeats among a function's cases. `entries` are the names that cover it."""
    if ALWAYS_IN_CI.search(function):
        return
    entry = max(RULES.keys() & entries, key=len)
    in_ci = [item for item in cases if not has_marker(item, "long", "matrix")]
    repeats = []
    for item in in_ci:
        case = item.name.partition("[")[2].removesuffix("]")
        if has_marker(item, "slow", "backends") and RULES[entry].is_repeat(case):
            repeats.append(item)
    if len(repeats) < len(in_ci):
        for item in repeats:
            item.add_marker("matrix")


def has_marker(item, *names):
    return any(map(item.get_closest_marker, names))
