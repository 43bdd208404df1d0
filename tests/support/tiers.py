"""A pytest plugin that marks whole directories and files as `slow`, with a few exceptions.

Elsewhere, a slow test has its own ``@pytest.mark.slow``. It marks tests as `linux` in the same way.
"""

import importlib
import sys
from contextlib import suppress
from pathlib import Path, PurePosixPath

import pytest

TESTS = Path(__file__).parents[1]

# Most tests here start servers, processes or browsers. `make test` does not import these files,
# unless QUICK names them, so they may need packages outside the dependency group `test`.
SLOW = {
    "agents",
    "backends/test_sql.py",
    "browser",
    "capture",
    "chaos",
    "django_live",
    "events/consumers",
    "events/outbox",
    "gateway/brokers/test_postgres.py",
    "integration",
    "libraries",
    "live/test_adoption.py",
    "live/test_cost.py",
    "live/test_examples.py",
    "live/test_imports.py",
    "live/test_litestar.py",
    "live/test_migrations.py",
    "live/test_query_timing.py",
    "live/test_routes.py",
    "live/test_sleep.py",
    "live/test_sqlite_start.py",
    "multinode",
    "recovery",
    "runs/test_clients.py",
    "runs/test_frameworks.py",
    "test_readme.py",
    "web",
}

# The tests in SLOW that `make test` runs: files of cheap tests, and one end-to-end test of each
# feature. An entry is a file, a function with all its parameters, or one test's whole id.
QUICK = {
    "agents/test_adapters.py",
    "browser/test_client.py::test_every_event_arrives_once_through_offline_and_token_expiry",
    "browser/test_dashboard.py::test_a_dead_letter_can_be_inspected_and_requeued",
    "browser/test_deploys.py::test_a_changed_block_reloads_the_page[added-flask]",
    "browser/test_django_live.py::test_the_example",
    "browser/test_framework_examples.py::test_htmx_escapes_resumes_and_reloads_after_a_gap",
    "browser/test_jinja_pages.py::test_a_draft_waits_until_its_form_is_reset[flask]",
    "browser/test_order_demo.py::test_only_committed_orders_appear",
    "capture/test_sqlalchemy_twins.py::test_each_write_once",
    "chaos/test_oracle.py",
    "django_live/test_writes.py::test_writes_publish[sqlite-test_examples.Statements.test_update]",
    "django_live/test_writes.py::test_writes_publish[sqlite-test_examples.Statements.test_conflicts]",
    "django_live/test_writes.py::test_writes_publish[sqlite-test_examples.Relations.test_many_to_many]",
    "django_live/test_writes.py::test_writes_publish[sqlite-test_examples.Relations.test_a_parent_moves]",
    "events/consumers/test_delivery.py::test_contract",
    "events/consumers/test_inbox.py::test_effects_commit_once_and_failures_roll_back",
    "events/consumers/test_operations.py::test_the_worker_finishes_its_handler_on_sigterm",
    "events/consumers/test_redis_stream.py",
    "events/outbox/test_commit_to_client.py::test_clients_get_exactly_the_committed_orders[postgresql-True-240-6]",
    "events/outbox/test_handlers.py::test_each_subscription_gets_each_event_once_whoever_relays",
    "events/outbox/test_live.py",
    "events/outbox/test_live_append.py",
    "events/outbox/test_one_commit.py::test_no_event_is_stored_unless_its_row_is_recorded[direct-0]",
    "events/outbox/test_relay.py::test_a_dead_row_frees_its_key_is_announced_and_can_be_requeued",
    "events/outbox/test_repair.py::test_lost_events_are_resent_before_newer_ones[postgresql]",
    "events/outbox/test_transactions.py::test_async_sessions_and_connections_with_savepoints",
    "integration/test_client_channels.py",
    "integration/test_django.py",
    "integration/test_engine_channels.py",
    "integration/test_event_errors.py",
    "integration/test_main_job.py::test_reconnect_replays_missed_events_then_goes_live",
    "integration/test_stream_limits.py",
    "integration/test_workers.py::test_workers_share_events_tickets_metrics_and_the_drain",
    "live/test_examples.py::test_readme",
    "live/test_migrations.py::test_a_migration_generated_on_sqlite_runs_on_postgres_and_back",
    "live/test_routes.py::test_a_user_receives_only_the_chosen_channels",
    "multinode/test_nodes.py::test_client_resumes_on_another_node_after_a_drain",
    "runs/test_frameworks.py::test_a_repeated_post_attaches_to_its_run",
    "test_readme.py::test_the_app_of_the_quickstart_streams_resumes_and_drains",
}

# These need epoll, the C extension, /proc or /dev/full. Other systems do not import a listed file,
# and skip a listed test.
LINUX = {
    "browser/test_wsgi.py",
    "cli/test_child.py",
    "cli/test_console.py::test_unwritable_help_exit_status",
    "cli/test_console.py::test_unwritable_stderr_keeps_the_exit_status",
    "cli/test_echo.py::test_write_error_is_reported_and_isolated",
    "cli/test_pipe.py",
    "cli/test_publish.py::test_a_closed_stdout_or_a_full_stderr_changes_nothing",
    "cli/test_publish.py::test_unwritable_stdout_error_is_one_line",
    "cli/test_serve.py::test_unwritable_stdout_error_is_one_line",
    "cli/test_tail.py::test_unwritable_stdout_error_is_one_line",
    "integration/test_descriptor_reuse.py",
    "integration/test_engine_channels.py",
    "integration/test_proxies.py",
    "integration/test_stream_limits.py",
    "integration/test_workers.py",
    "live/test_adoption.py::test_the_page_ends_equal_to_the_database",
    "multinode/test_nodes.py::test_frozen_broker_rejects_publishes_and_recovers",
    "server/test_acceptor.py",
    "server/test_authorize_once.py",
    "server/test_fast_path.py",
    "server/test_fast_protocol.py",
    "server/test_stream_requests.py::test_only_a_detached_stream_replaces_the_connection_header",
    "stream/engine",
    "stream/test_descriptors.py::test_serve_raises_its_descriptor_limit",
    "stream/test_detach.py",
    "stream/test_event_stream.py::test_a_blocked_write_times_out[detached]",
    "stream/test_event_stream.py::test_drain_during_detach_ends_the_stream",
    "stream/test_event_stream.py::test_only_stalled_client_is_warned_and_evicted[detached]",
    "stream/test_handover.py",
    "stream/test_peer.py",
    "stream/test_protocol.py::test_detach_works_with_eager_tasks",
    "stream/test_protocol.py::test_every_request_offers_detach",
    "stream/test_self_check.py",
}
ON_LINUX = sys.platform == "linux"

# The entries of QUICK and LINUX whose file was collected, but has no such test.
STALE = pytest.StashKey[set[str]]()


def pytest_addoption(parser):
    parser.addoption(
        "--ignore-slow-files",
        action="store_true",
        help="do not import the files that tests/support/tiers.py marks as slow throughout",
    )


def pytest_collection(session):
    """Have each worker import its own share first, so that a new checkout is compiled only once."""
    config = session.config
    worker = getattr(config, "workerinput", None)
    if worker and config.args_source == pytest.Config.ArgsSource.TESTPATHS:
        paths = [one for one in TESTS.rglob("test_*.py") if not pytest_ignore_collect(one, config)]
        share = int(worker["workerid"].removeprefix("gw"))
        for path in sorted(paths)[share :: worker["workercount"]]:
            with suppress(Exception, pytest.skip.Exception):  # the collection reports it
                importlib.import_module(
                    ".".join(path.relative_to(TESTS.parent).with_suffix("").parts)
                )


def pytest_ignore_collect(collection_path, config):
    if collection_path.is_relative_to(TESTS):
        name = collection_path.relative_to(TESTS).as_posix()
        if not ON_LINUX and LINUX & expand(name):
            return True
        is_slow = SLOW & expand(name) and not any(name in expand(entry) for entry in QUICK)
        if is_slow and config.getoption("--ignore-slow-files"):
            return True
    return None  # False would override --ignore


@pytest.hookimpl(tryfirst=True)  # before -m deselects by marker
def pytest_collection_modifyitems(config, items):
    collected = set()
    for item in items:
        if item.path.is_relative_to(TESTS):
            entries = expand(f"{item.path.relative_to(TESTS).as_posix()}::{item.name}")
            collected |= entries
            if SLOW & entries and not QUICK & entries:
                item.add_marker("slow")
            if LINUX & entries:
                item.add_marker("linux")
            if not ON_LINUX and item.get_closest_marker("linux"):
                item.add_marker(pytest.mark.skip(reason="needs Linux"))
    missing = (QUICK | LINUX) - collected
    config.stash[STALE] = {one for one in missing if one.split("::")[0] in collected}


def expand(name):
    """Return the entries that cover a path or test id: it, its function, file and directories."""
    path = PurePosixPath(name.split("::")[0])
    return {name, name.split("[")[0], str(path), *map(str, path.parents)}
