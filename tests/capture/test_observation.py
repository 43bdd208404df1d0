"""Effects that twins cannot show: added statements, locks, schema changes and our own errors."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.compiler import compiles
from sqlalchemy.orm import Session

from tests.live.conftest import engine, live, models
from tests.live.helpers import collect_misses, item, on_postgres, on_sqlite, take_events
from tests.live.writes.statements import items, record_statements, run, with_returning
from tests.support.servers import wait_until
from tidegate import Live
from tidegate.capture.frames import build_outbox_row
from tidegate.capture.sqlalchemy.internals import check_internals
from tidegate.errors import ConfigError, SchemaMismatch

__all__ = ["engine", "items", "live", "models"]  # fixtures


def read_owners(engine):
    with engine.connect() as connection:
        return connection.scalars(sa.text("SELECT owner_id FROM items ORDER BY id")).all()


@on_sqlite
@pytest.mark.parametrize(
    "broken",
    [
        "sqlalchemy.writes.SqlalchemyWrite.__init__",
        "lookups.Lookup.read_before",
        "changes.Changes.record",
        "models.ChangeSet.build_frames",
    ],
)
def test_an_error_of_ours_is_reported_and_the_write_runs(
    engine, items, broken, monkeypatch, caplog
):
    monkeypatch.setattr(f"tidegate.capture.{broken}", lambda *_, **__: 1 / 0)
    for owner in 1, 2:
        with collect_misses() as misses:
            assert run(engine, sa.update(items).values(owner_id=owner)) == (2, [])
        assert (read_owners(engine), misses) == ([owner, owner], {("items", "error")})
    (warning,) = caplog.messages
    assert "'items'" in warning


@on_sqlite
@pytest.mark.parametrize("broken", ["changes.Changes._read_fields", "frames.build_outbox_row"])
def test_an_event_that_cannot_be_built_is_sent_without_fields(engine, models, broken, monkeypatch):
    def fail_with_title(first, *others):
        if others or b"title" in first.body:
            raise TypeError("a fault of ours")
        return build_outbox_row(first)

    Live(engine).watch(models.Item, "items", fields=["title"])
    models.Base.metadata.create_all(engine)
    monkeypatch.setattr(f"tidegate.capture.{broken}", fail_with_title)
    with collect_misses() as misses, Session(engine) as session, session.begin():
        session.add(models.Item(title="tea"))
    assert (read_owners(engine), misses) == ([None], {("items", "error")})
    assert take_events(engine) == [("items", "item.created", {"id": 1})]


def test_a_missing_outbox_fails_the_write(engine, items):
    with engine.begin() as connection:
        connection.exec_driver_sql("ALTER TABLE tidegate_outbox RENAME TO elsewhere")
        connection.exec_driver_sql("ALTER TABLE tidegate_outbox_history RENAME TO elsewhere_too")
    with pytest.raises(SchemaMismatch):
        run(engine, sa.delete(items))
    assert read_owners(engine) == [1, 2]


def test_a_missing_private_name_is_refused_at_startup(models, monkeypatch):
    monkeypatch.delattr(sa.Connection, "_handle_dbapi_exception")
    check_internals.cache_clear()
    with pytest.raises(ConfigError, match="_handle_dbapi_exception"):
        Live(sa.create_engine("sqlite://")).watch(models.Item, "items")


@on_postgres
@pytest.mark.parametrize(("values", "added"), [({"title": "a"}, 1), ({"owner_id": 2}, 2)])
def test_statements_added_to_a_write(engine, items, values, added, monkeypatch):
    monkeypatch.setattr("tidegate.capture.catalog._MAX_AGE", 600)
    statement, sent = sa.update(items).filter_by(id=1).values(values), []

    class Cursor(engine.dialect.dbapi.Cursor):  # also sees what SQLAlchemy does not log
        def execute(self, sql, *args, **options):
            sent.append(sql)
            return super().execute(sql, *args, **options)

    with engine.begin() as connection:
        connection.execute(statement)
        connection.connection.dbapi_connection.cursor_factory = Cursor
        connection.execute(statement)
        assert len(sent) == 1 + added, sent


@on_sqlite
@pytest.mark.parametrize(
    ("text", "is_repeated"),
    [
        ("items.id IN (1, 9) AND NOT title LIKE 'f(x)%'", True),
        ("id = abs(1)", False),
        ("id = (SELECT 1)", False),
    ],
)
def test_only_comparisons_in_text_are_repeated(engine, items, text, is_repeated):
    with record_statements(engine) as statements, collect_misses() as misses:
        _, events = run(engine, sa.update(items).where(sa.text(text)).values(owner_id=2))
    assert sum(text in sql for sql in statements) == 1 + is_repeated
    assert events == [item("updated", 1)] * is_repeated + [item("updated", 2)]
    assert misses == (set() if is_repeated else {("items", "condition")})


@on_sqlite
@pytest.mark.parametrize(
    ("build", "is_repeated"),
    [
        (lambda _: [sa.tstring(t"id = {1}")], True),
        (lambda id_: [sa.tstring(t"{id_} IN ({1}, {9}) AND {sa.tstring(t'id < {5}')}")], True),
        (lambda id_: [id_ == 9, sa.tstring(t"id = {9} OR id = {1}")], True),
        (lambda id_: [sa.tstring(t"{id_.table}.id = {1}")], True),
        (lambda id_: [sa.tstring(t"{id_.class_}.id = {1}")], True),
        (lambda _: [sa.tstring(t"{sa.literal_column('abs(id)')} = {1}")], False),
        (lambda _: [sa.tstring(t"id = abs({1})")], False),
        (lambda _: [sa.tstring(t"id = {sa.column('sign')}({1})")], False),
        (lambda _: [sa.tstring(t"id = 1 AND {sa.func.random()} IS NOT NULL")], False),
    ],
)
def test_only_comparisons_in_a_tstring_are_repeated(engine, items, build, is_repeated):
    with collect_misses() as misses:
        _, events = run(engine, sa.update(items).where(*build(items.id)).values(owner_id=2))
    assert events == [item("updated", 1)] * is_repeated + [item("updated", 2)]
    assert misses == (set() if is_repeated else {("items", "condition")})


@pytest.mark.filterwarnings("ignore:(UPDATE|SELECT) statement has a cartesian product")
@pytest.mark.parametrize("is_subquery", [False, True])
@pytest.mark.parametrize("is_also_joined", [False, True])
def test_a_tstring_joins_a_table_that_only_the_values_name(
    engine, items, is_subquery, is_also_joined
):
    moves = sa.Table(
        "moves", sa.MetaData(), sa.Column("item_id", sa.Integer), sa.Column("to_id", sa.Integer)
    )
    with engine.begin() as connection:
        moves.create(connection)
        connection.execute(moves.insert().values(item_id=1, to_id=2))
    source = moves.select().subquery() if is_subquery else moves
    statement = sa.update(items).where(sa.tstring(t"{items.id} = {source.c.item_id}"))
    # On MariaDB, the ORM's own query for synchronization would lack the table.
    statement = statement.execution_options(synchronize_session=False)
    if is_also_joined:
        statement = statement.where(items.owner_id != source.c.to_id)
    with collect_misses() as misses:
        _, events = run(engine, statement.values(owner_id=source.c.to_id))
    assert read_owners(engine) == [2, 2]
    assert events == [item("updated", 1), item("updated", 2)]
    assert misses == set()


@on_sqlite
def test_a_cached_tstring_is_repeated_with_its_new_values(engine, items):
    for old, new in (1, 2), (2, 1):
        condition = sa.tstring(t"id < 2 AND owner_id = {old}")
        _, events = run(engine, sa.update(items).where(condition).values(owner_id=new))
        assert events == [item("updated", old), item("updated", new)]


@with_returning
@pytest.mark.parametrize("ending", [" AND id < 9", " RETURNING id", ";", " -- why", " /* why */"])
@pytest.mark.parametrize("is_hook", [False, True])
def test_the_application_extends_the_sql(engine, items, ending, is_hook):
    class Update(sa.Update):
        inherit_cache = True

    def extend(_connection, _cursor, sql, parameters, *_):
        return sql + ending * sql.startswith("UPDATE"), parameters

    if is_hook:
        sa.event.listen(engine, "before_cursor_execute", extend, retval=True)
    else:
        compiles(Update)(lambda element, compiler, **_: compiler.visit_update(element) + ending)
    with collect_misses() as misses, engine.begin() as connection:
        result = connection.execute(Update(items.__table__).filter_by(id=1).values(owner_id=2))
        assert result.all() == [(1,)] if "RETURNING" in ending else result.rowcount == 1
    assert read_owners(engine) == [2, 2]
    if is_hook and "RETURNING" in ending:
        assert misses == {("items", "error")}
    else:
        assert (take_events(engine), misses) == ([item("updated", 1), item("updated", 2)], set())


@on_postgres
def test_a_policy_from_another_process_makes_no_delete_skip_rows(engine, items):
    role = f"app_{engine.url.database}"
    with engine.begin() as owner:
        owner.exec_driver_sql(f"CREATE USER {role}")
        for kind in "TABLES", "SEQUENCES":
            owner.exec_driver_sql(f"GRANT ALL ON ALL {kind} IN SCHEMA public TO {role}")
    application = sa.create_engine(engine.url.set(username=role), poolclass=sa.NullPool)
    run(application, sa.update(items).filter_by(id=1).values(title="fills the cache"))
    with engine.begin() as owner:
        owner.exec_driver_sql("ALTER TABLE items ENABLE ROW LEVEL SECURITY")
        owner.exec_driver_sql("CREATE POLICY reads ON items FOR SELECT USING (owner_id = 1)")
        owner.exec_driver_sql("CREATE POLICY removes ON items FOR DELETE USING (true)")
    with collect_misses() as misses:
        assert run(application, sa.delete(items.__table__)) == (2, [item("deleted", 1)])
    assert (read_owners(engine), misses) == ([], {("items", "row_security")})


@on_postgres
@pytest.mark.parametrize(
    "title", ["new", sa.func.lower("NEW"), "old"], ids=["constant", "computed", "trigger"]
)
@pytest.mark.parametrize("is_flush", [False, True])
def test_a_move_that_assigns_a_unique_column_upgrades_no_lock(engine, items, title, is_flush):
    def move():
        with Session(engine) as session, session.begin():
            if is_flush:
                row = session.get_one(items, 1)
                row.owner_id, row.title = 2, title
                sa.orm.attributes.flag_modified(row, "title")
            else:
                session.execute(sa.update(items).filter_by(id=1).values(owner_id=2, title=title))

    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE UNIQUE INDEX ON items (id, title)")
        if str(title) == "old":  # with a trigger, even the stored value takes the strongest lock
            connection.exec_driver_sql("UPDATE items SET title = 'old'")
            connection.exec_driver_sql(
                "CREATE TRIGGER skip BEFORE UPDATE ON items FOR EACH ROW "
                "EXECUTE FUNCTION suppress_redundant_updates_trigger()"
            )
    waiting = sa.text("SELECT count(*) FROM pg_locks WHERE NOT granted")
    with ThreadPoolExecutor(1) as thread:
        with engine.begin() as other:  # as if it added a child, and then updated its parent
            other.exec_driver_sql("SELECT FROM items WHERE id = 1 FOR KEY SHARE")
            done = thread.submit(move)
            wait_until(lambda: other.scalar(waiting), 60)
            other.exec_driver_sql("SELECT FROM items WHERE id = 1 FOR NO KEY UPDATE NOWAIT")
        done.result(60)
    assert take_events(engine) == [item("updated", 1), item("updated", 2)]


@on_postgres
def test_a_column_that_an_index_only_includes_blocks_no_child(engine, items):
    with engine.begin() as connection:
        connection.exec_driver_sql("CREATE UNIQUE INDEX ON items (id) INCLUDE (owner_id)")
    with engine.begin() as mover, engine.begin() as other:
        mover.execute(sa.update(items).filter_by(id=1).values(owner_id=2))
        child = sa.text("SELECT id FROM items WHERE id = 1 FOR KEY SHARE NOWAIT")
        assert other.scalar(child) == 1


def test_the_last_generated_key_is_the_applications(engine, items):
    query = {"sqlite": "last_insert_rowid()", "postgresql": "currval('items_id_seq')"}
    last = sa.text(f"SELECT {query.get(engine.name, 'LAST_INSERT_ID()')}")
    inbox = sa.text("SELECT * FROM tidegate_inbox ORDER BY 1")
    with engine.begin() as connection:
        for name in "abc":
            connection.exec_driver_sql(
                f"INSERT INTO tidegate_inbox VALUES ('{name}', 'g', 'completed', 'l', '2030-01-01')"
            )
        before = connection.execute(inbox).all()
        for key in 3, 4:  # on SQLite, only the first is also a rowid in the inbox
            connection.execute(sa.insert(items).values(owner_id=1))
            connection.execute(sa.update(items).values(title="new"))
            assert connection.scalar(last) == key
        assert connection.execute(inbox).all() == before


@on_postgres
def test_a_sequence_can_be_executed(engine, items):
    with engine.connect() as connection:
        assert connection.scalar(sa.Sequence("items_id_seq")) == 3


@on_sqlite
def test_misses_are_exported(engine, live, items):
    def read():
        labels = {"table": "items", "cause": "condition"}
        registry = live.gateway.metrics().registry
        return registry.get_sample_value("tidegate_capture_misses_total", labels) or 0

    before = read()
    run(engine, sa.update(items).where(sa.text("id = abs(1)")).values(owner_id=2))
    assert read() == before + 1
