"""Execute wrappers, bulk loads and fixtures behave as they do without watching."""

import pytest

from tests.libraries.twins import list_changes, run_twins

pytestmark = pytest.mark.timeout(600)


@pytest.fixture
def run(request, tmp_path):
    return lambda server, scenario: run_twins(request, tmp_path, server, "hooks", scenario)


@pytest.mark.parametrize("server", ["sqlite", "postgres"])
def test_a_wrapper_can_retry_in_autocommit(run, server):
    (log, rows), events, warnings = run(server, "retry_locked_writes")
    assert (log.count("OperationalError"), rows, warnings) == (8, [[2, 4]], [])
    assert list_changes(events) == [
        "user:1 created 1",
        "user:3 created 2",
        *("user:1 updated 1", "user:2 updated 1"),
        *("user:3 updated 2", "user:4 updated 2"),
        "user:2 deleted 1",
    ]


def test_a_wrapper_sees_each_error_once_outside_a_transaction(run):
    result, events, warnings = run("postgres", "repair_rejected_writes")
    assert result == [[*[["IntegrityError", False]] * 2, "IntegrityError"], [[1, 1]], True]
    assert (list_changes(events), warnings) == (["user:1 created 1"], [])


def test_a_wrapper_can_reconnect_and_use_another_cursor(run):
    rows, events, warnings = run("postgres", "retry_in_other_ways")
    assert (rows, warnings) == ([[1, 1], [2, 0]], [])
    assert list_changes(events) == ["user:1 created 1", "user:1 updated 1", "user:2 created 2"]


def test_a_write_does_not_advance_a_ticking_clock(run):
    # `run` compares the times with those of the twin that watches nothing.
    times, _, _ = run("sqlite", "tick_at_each_reading")
    assert len(set(times)) == 3


def test_a_committed_write_is_not_retried(run):
    result, _, _ = run("postgres", "fail_after_commit")
    assert result == ["from a callback", 1]


def test_a_result_that_a_later_statement_replaces_is_reported(run):
    _, events, (warning,) = run("postgres", "append_statement_psycopg2")
    assert list_changes(events) == ["user:1 created 1"]
    assert "'shop_order' without an event" in warning


@pytest.mark.parametrize(
    ("server", "scenario"),
    [
        ("postgres", "copy_rows"),
        ("postgres", "copy_rows_psycopg2"),
        ("postgres", "copy_expert_psycopg2"),
        ("postgres", "copy_with_template"),
        ("sqlite", "run_script"),
    ],
)
def test_sql_that_passes_no_wrapper_is_reported(run, server, scenario):
    _, events, (warning,) = run(server, scenario)
    assert events == []
    assert "Raw SQL wrote the watched table 'shop_order'" in warning


def test_a_write_with_a_template_string_is_reported(run):
    count, events, (warning,) = run("postgres", "write_with_template")
    assert (count, events) == (1, [])
    assert "Raw SQL wrote the watched table 'shop_order'" in warning


def test_a_template_strings_values_are_not_sql(run):
    assert run("postgres", "read_with_template") == ([["DELETE FROM shop_order"]], [], [])


def test_an_export_is_not_reported(run):
    assert run("postgres", "copy_out") == (0, [], [])


def test_fixtures_and_migrations_reuse_the_catalog(run):
    result, events, warnings = run("sqlite", "count_catalog_reads")
    assert (result, len(events), warnings) == ([60, True], 90, [])


@pytest.mark.parametrize(
    ("server", "scenario"),
    [("sqlite", "drop_column_between_writes"), ("postgres", "drop_column_in_function")],
)
def test_a_migration_that_drops_a_sent_column_can_write_again(run, server, scenario):
    result, events, warnings = run(server, scenario)
    assert (result, list_changes(events), warnings) == (2, ["user:1 created 1"], [])
