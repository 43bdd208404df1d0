"""Statements whose rows are hard to find publish exactly those rows."""

import pytest
import sqlalchemy as sa
from sqlalchemy.dialects import sqlite
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.orm import mapped_column

from tests.live.conftest import engine, models
from tests.live.helpers import collect_misses, item, on_sqlite, take_events
from tidegate import Live

__all__ = ["engine", "models"]  # fixtures

pytestmark = on_sqlite


class CommentedInsert(sqlite.Insert):
    inherit_cache = False


class CommentedUpdate(sa.Update):
    inherit_cache = False


@compiles(CommentedInsert)
@compiles(CommentedUpdate)
def end_with_comment(statement, compiler, **_):
    """No RETURNING can follow this SQL, so separate queries must find its rows, as on MySQL."""
    visit = compiler.visit_insert if statement.is_insert else compiler.visit_update
    return f"{visit(statement)} -- traced"


@pytest.fixture
def tags(engine, models):
    """A table with unique names, and the rows 1 and 2 of the users 1 and 2."""

    class Tag(models.Base):
        __tablename__ = "tags"
        id = mapped_column(sa.Integer, primary_key=True)
        name = mapped_column(sa.String(9), unique=True)
        owner_id = mapped_column(sa.Integer)

    Live(engine).watch(Tag, "user:{owner_id}", name="item")
    models.Base.metadata.create_all(engine)
    rows = [{"id": 1, "name": "a", "owner_id": 1}, {"id": 2, "name": "b", "owner_id": 2}]
    commit(engine, sa.insert(Tag.__table__), rows)
    return Tag.__table__


@pytest.fixture
def node(models):
    """A model of a tree, in which the database deletes a deleted node's children."""

    class Node(models.Base):
        __tablename__ = "nodes"
        id = mapped_column(sa.Integer, primary_key=True)
        parent_id = mapped_column(sa.ForeignKey("nodes.id", ondelete="CASCADE"))

    return Node


def commit(engine, statement, parameters=None):
    """Run a statement that must report no miss, and return its events in sorted order."""
    with collect_misses() as misses, engine.begin() as connection:
        connection.execute(statement, parameters)
    assert not misses
    return sorted(take_events(engine), key=repr)


def test_a_cascade_is_followed_through_every_level(engine, models, node):
    Live(engine).watch(node, "tree")
    models.Base.metadata.create_all(engine)
    keys = range(1, 6)
    commit(engine, sa.insert(node), [{"id": key, "parent_id": key - 1 or None} for key in keys])
    events = commit(engine, sa.delete(node).where(node.id == 1))
    assert events == [("tree", "node.deleted", {"id": key}) for key in keys]


def test_a_statements_cascade_skips_a_watch_without_bulk(engine, models, node):
    live = Live(engine)
    live.watch(node, "tree")
    live.watch(node, "flushes", bulk=False)
    models.Base.metadata.create_all(engine)
    commit(engine, sa.insert(node), [{"id": 1, "parent_id": None}, {"id": 2, "parent_id": 1}])
    events = commit(engine, sa.delete(node).where(node.id == 1))
    assert events == [("tree", "node.deleted", {"id": key}) for key in (1, 2)]


def test_an_upsert_without_returning_publishes_updated_and_new_rows(engine, tags):
    rows = [{"id": 1, "name": "a", "owner_id": 1}, {"id": 3, "name": "c", "owner_id": 2}]
    upsert = CommentedInsert(tags).values(rows).on_conflict_do_update(["id"], set_={"name": "z"})
    assert commit(engine, upsert) == [item("updated", 1), item("created", 2, 3)]


def test_an_insert_without_returning_publishes_no_skipped_row(engine, tags):
    rows = [{"id": 1, "name": "a", "owner_id": 1}, {"id": 3, "name": "c", "owner_id": 2}]
    insert = CommentedInsert(tags).values(rows).on_conflict_do_nothing()
    assert commit(engine, insert) == [item("created", 2, 3)]


def test_an_update_without_returning_publishes_no_excluded_row(engine, tags):
    update = CommentedUpdate(tags).where(tags.c.id.in_([1, 2]), tags.c.name == "a")
    assert commit(engine, update.values(name="z")) == [item("updated", 1)]


def test_a_condition_may_name_the_keys_columns_in_any_order(engine, models):
    class Seat(models.Base):
        __tablename__ = "seats"
        room = mapped_column(sa.Integer, primary_key=True)
        number = mapped_column(sa.Integer, primary_key=True)
        owner_id = mapped_column(sa.Integer)

    Live(engine).watch(Seat, "user:{owner_id}")
    models.Base.metadata.create_all(engine)
    seats = Seat.__table__
    commit(engine, sa.insert(seats), [{"room": 1, "number": n, "owner_id": n} for n in (2, 3)])
    move = sa.update(seats).where(seats.c.number == sa.bindparam("seat"), seats.c.room == 1)
    events = commit(engine, move.values(owner_id=9), [{"seat": 2}, {"seat": 3}])
    assert [(channel, data["number"]) for channel, _, data in events] == [
        ("user:2", 2),
        ("user:3", 3),
        ("user:9", 2),
        ("user:9", 3),
    ]


def test_an_upsert_that_changes_the_key_deletes_the_old_row(engine, tags):
    upsert = sqlite.insert(tags).values(id=7, name="a", owner_id=1)
    upsert = upsert.on_conflict_do_update(["name"], set_={"id": upsert.excluded.id})
    assert commit(engine, upsert) == [item("created", 1, 7), item("deleted", 1)]


def test_an_update_of_the_key_deletes_no_row_that_it_has_skipped(engine, tags):
    # A condition that calls an unknown function is not repeated, so both rows are read.
    update = sa.update(tags).where(tags.c.id.in_([1, 2]), sa.func.hex(tags.c.name) == "61")
    events = commit(engine, update.values(id=7))
    changes = [event for event in events if event[1] != "item.updated"]
    assert changes == [item("created", 1, 7), item("deleted", 1)]
