"""The manual's two triggers, as printed."""

import subprocess

import pytest
import sqlalchemy as sa

from tests.live.helpers import sync_url, take_events
from tests.support.databases import _find_program
from tests.support.manual import ROOT, fences
from tidegate import Live

RECIPES = {
    "row" if "FOR EACH ROW" in fence.text else "statement": fence.text
    for page in ("docs/guides/watching.md", "docs/reference/watching.md")
    for fence in fences(ROOT / page)
    if fence.language == "sql"
}
FUNCTIONS = {"row": "publish_item", "statement": "publish_items"}
TABLE = "CREATE TABLE items (id int PRIMARY KEY, owner_id int, title text)"

with_each_recipe = pytest.mark.parametrize("recipe", ["statement", "row"])


@pytest.fixture
def engine(postgres_url):
    engine = sa.create_engine(sync_url(postgres_url), poolclass=sa.NullPool)
    Live(engine, metadata=(metadata := sa.MetaData()))
    metadata.create_all(engine)
    return engine


def run(engine, *statements):
    with engine.begin() as connection:
        for sql in statements:
            connection.exec_driver_sql(sql, execution_options={"no_parameters": True})


def take_changes(engine):
    events = take_events(engine)
    assert {kind for _, kind, _ in events} <= {"item.changed"}
    return sorted((channel, *data.popitem()) for channel, _, data in events)


def connect_as_stranger(engine):
    role = f"stranger_{engine.url.database}"
    run(engine, f"CREATE USER {role}", f"GRANT ALL ON items TO {role}")
    return sa.create_engine(engine.url.set(username=role), poolclass=sa.NullPool)


@with_each_recipe
def test_each_write_notifies_the_old_and_the_new_owner(engine, recipe):
    run(engine, TABLE, RECIPES[recipe])
    upsert = "INSERT INTO items VALUES (2, 7), (4, 7) ON CONFLICT (id) DO UPDATE SET owner_id = 7"
    for sql, expected in [
        ("INSERT INTO items VALUES (1, 7), (2, 8), (3, NULL)", [(7, 1), (8, 2)]),
        ("UPDATE items SET title = 'tea' WHERE id = 2", [(8, 2)]),
        ("UPDATE items SET owner_id = 9 WHERE id = 1", [(7, 1), (9, 1)]),
        ("UPDATE items SET title = '' WHERE false", []),
        (upsert, [(7, 2), (7, 4), (8, 2)]),
        ("DELETE FROM items", [(7, 2), (7, 4), (9, 1)]),
    ]:
        run(engine, sql)
        assert take_changes(engine) == [(f"user:{user}", "id", key) for user, key in expected], sql


def test_the_statement_trigger_summarizes_over_100_rows(engine):
    run(engine, TABLE, RECIPES["statement"])
    run(engine, "INSERT INTO items SELECT n, (n > 100)::int FROM generate_series(1, 201) AS n")
    single = [("user:0", "id", key) for key in range(1, 101)]
    assert take_changes(engine) == [*single, ("user:1", "count", 101)]


def test_the_row_trigger_sees_a_write_to_a_partition(engine):
    partition = "CREATE TABLE part PARTITION OF items DEFAULT"
    run(engine, f"{TABLE} PARTITION BY RANGE (id)", RECIPES["row"], partition)
    run(engine, "INSERT INTO part VALUES (1, 7)")
    assert take_changes(engine) == [("user:7", "id", 1)]


@with_each_recipe
def test_a_data_only_dump_is_restored(engine, postgres_url, recipe):
    run(engine, TABLE, "INSERT INTO items VALUES (1, 7), (2, 8)", RECIPES[recipe])
    url = sa.make_url(postgres_url).set(drivername="postgresql").render_as_string(False)
    pg_dump, psql = (_find_program(name, package="postgresql") for name in ("pg_dump", "psql"))
    dump = subprocess.check_output([pg_dump, "-a", "-t", "items", url], timeout=60)
    run(engine, "TRUNCATE items")
    restore = [psql, "-X", "-v", "ON_ERROR_STOP=1", url]
    subprocess.run(restore, input=dump, capture_output=True, timeout=60, check=True)
    assert take_changes(engine) == [("user:7", "id", 1), ("user:8", "id", 2)]


@with_each_recipe
def test_a_writer_needs_no_access_to_the_outbox(engine, recipe):
    run(engine, TABLE, RECIPES[recipe])
    shadow = "CREATE TEMPORARY TABLE json (id int)"  # its row type would hide the real one
    run(connect_as_stranger(engine), shadow, "INSERT INTO items VALUES (1, 7)")
    assert take_changes(engine) == [("user:7", "id", 1)]


@with_each_recipe
def test_another_role_cannot_attach_the_function(engine, recipe):
    run(engine, TABLE, RECIPES[recipe])
    attach = f"CREATE TRIGGER copy AFTER INSERT ON own EXECUTE FUNCTION {FUNCTIONS[recipe]}()"
    with pytest.raises(sa.exc.ProgrammingError, match="permission denied for function"):
        run(connect_as_stranger(engine), "CREATE TEMPORARY TABLE own (LIKE items)", attach)
