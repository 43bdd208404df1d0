"""The twins' models and writes in SQLAlchemy."""

import asyncio
import uuid
from contextlib import closing
from datetime import datetime
from types import SimpleNamespace
from unittest.mock import ANY

import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.dialects import mysql, postgresql, sqlite
from sqlalchemy.ext.asyncio import create_async_engine
from sqlalchemy.orm import Mapped, mapped_column, relationship
from sqlalchemy.util import greenlet_spawn

from tests.capture.database import Database, SqliteConnection
from tests.capture.twins import CHANNELS, Twin, UndoError, record
from tidegate import Live

ASYNC_DRIVERS = {"aiosqlite", "asyncpg", "asyncmy"}


class PackedUuid(sa.TypeDecorator):
    impl = sa.LargeBinary().with_variant(sa.BINARY(16), "mysql")
    cache_ok = True
    python_type = uuid.UUID

    def process_bind_param(self, value, dialect):
        return value and value.bytes

    def process_result_value(self, value, dialect):
        return value and uuid.UUID(bytes=bytes(value))


def define_models(scenario):
    """Return new classes, because a watch lasts as long as its class."""

    class Base(orm.DeclarativeBase):
        pass

    def refer(target, action="CASCADE"):
        return sa.ForeignKey(target, ondelete=action)

    class Team(Base):
        __tablename__ = "teams"
        id: Mapped[int] = mapped_column(primary_key=True)
        owner: Mapped[int]

    class Board(Base):
        __tablename__ = "boards"
        id: Mapped[int] = mapped_column(primary_key=True)
        team_id: Mapped[int | None] = mapped_column(refer("teams.id", "SET NULL"))
        team = relationship(Team)

    class Label(Base):
        __tablename__ = "labels"
        id: Mapped[int] = mapped_column(primary_key=True)
        weight: Mapped[int]

    links = sa.Table(
        "links",
        Base.metadata,
        sa.Column("card_id", refer("cards.id"), index=True),
        sa.Column("label_id", refer("labels.id")),
        sa.Column("team_id", refer("teams.id", "SET NULL")),
    )

    class Card(Base):
        __tablename__ = "cards"
        id: Mapped[int] = mapped_column(primary_key=True)
        board_id: Mapped[int | None] = mapped_column(refer("boards.id"))
        lane: Mapped[int | None] = mapped_column(
            server_onupdate=sa.FetchedValue() if scenario.endswith("trigger") else None
        )
        code: Mapped[int | None] = mapped_column(unique=True)
        points: Mapped[int] = mapped_column(default=0)
        hidden: Mapped[int] = mapped_column(server_default="0")
        board = relationship(Board)
        labels = relationship(Label, secondary=links)

    class Bug(Card):
        __tablename__ = "bugs"
        card_id: Mapped[int] = mapped_column(refer("cards.id"), primary_key=True)
        severity: Mapped[int]

    class Token(Base):
        __tablename__ = "tokens"
        id = mapped_column(PackedUuid, primary_key=True)
        lane: Mapped[int]
        points: Mapped[int]

    class Ticket(Base):
        __tablename__ = "tickets"
        id: Mapped[uuid.UUID] = mapped_column(primary_key=True)
        lane: Mapped[int]
        points: Mapped[int]

    class Reading(Base):
        __tablename__ = "readings"
        lane: Mapped[int] = mapped_column(primary_key=True, autoincrement=False)
        # SQLite stores this default without the microseconds that SQLAlchemy adds to a parameter.
        taken_at: Mapped[datetime] = mapped_column(
            primary_key=True, server_default="2020-01-02 03:04:05"
        )
        points: Mapped[int]

    models = {
        model.__name__: model for model in (Team, Board, Label, Card, Bug, Token, Ticket, Reading)
    }
    return SimpleNamespace(**models, metadata=Base.metadata, cards=Card.__table__, links=links)


def run_twin(url, driver, job, *, watched):
    options = {"connect_args": {"factory": SqliteConnection}} if url.startswith("sqlite") else {}
    engines = []

    def connect(user):
        create = create_async_engine if driver in ASYNC_DRIVERS else sa.create_engine
        given = sa.make_url(url.replace("://", f"+{driver}://")).set(username=user)
        engine = create(given, **options)
        engines.append(getattr(engine, "sync_engine", engine))
        return engines[-1]

    def run(database):
        models, owner = define_models(job.scenario), connect(None)
        try:
            if watched:
                live = Live(owner)
                for name, channel in CHANNELS.items():
                    live.watch(getattr(models, name), channel, fields=["points"])
            models.metadata.create_all(engines[0])
            user = database.prepare(job.scenario)
            engine = owner if user == database.url.username else connect(user)
            return record(SqlalchemyTwin(engine, models, job, watched), database)
        finally:
            for engine in engines:
                engine.dispose()

    with closing(Database(url)) as database:
        # This is how AsyncSession and AsyncConnection run every call.
        is_async = driver in ASYNC_DRIVERS
        return asyncio.run(greenlet_spawn(run, database)) if is_async else run(database)


def describe(value):
    """Return what an application can see of a value without causing a query."""
    state = sa.inspect(value, raiseerr=False)
    if not isinstance(state, orm.InstanceState):
        return value
    columns = state.mapper.columns
    loaded = {name: state.dict[name] for name in sorted(state.dict) if name in columns}
    return state.identity, state.persistent, state.modified, loaded, sorted(state.unloaded)


class SqlalchemyTwin(Twin):
    def __init__(self, engine, models, job, is_watched):
        super().__init__(engine.dialect.name, job, is_watched)
        self.engine, self.dialect = engine, engine.dialect
        vars(self).update(vars(models))

    # Transactions

    def observe(self, write):
        """Run a write while the session has some cards loaded, and record their state too."""
        loaded = []
        if self.job.scenario not in ("hidden_columns", "no_select"):
            query = sa.select(self.Card).where(self.Card.id.in_(self.keys(6)))
            loaded = self.session.scalars(query.order_by(self.Card.id)).all()
        result = write()
        return result, [describe(card) for card in loaded]

    def run_commit(self, write, engine=None):
        with orm.Session(engine or self.engine) as self.session:
            self.attempt(self.observe, write)
            self.session.commit()

    def run_autocommit(self, write):
        self.run_commit(write, self.engine.execution_options(isolation_level="AUTOCOMMIT"))

    def run_rollback(self, write):
        with orm.Session(self.engine) as self.session:
            return self.observe(write)

    def run_savepoint(self, write):
        def run_nested():
            with self.session.begin_nested():
                self.step.results.append(self.observe(write))
                if self.random.random() < 0.3:
                    raise UndoError

        with orm.Session(self.engine) as self.session, self.session.begin():
            # This also makes sqlite3 begin the transaction.
            self.execute(sa.insert(self.Ticket).values(id=self.uuid(), lane=8, points=0))
            self.attempt(run_nested)
            self.execute(sa.insert(self.Ticket).values(id=self.uuid(), lane=9, points=0))

    # Helpers

    def execute(self, statement, parameters=None, *, has_key=False, **options):
        """Return all that a result shows. `has_key` is for a plain insert of one row."""
        result = self.session.execute(statement, parameters, execution_options=options)
        seen = {"type": type(result).__name__}
        if isinstance(result, sa.CursorResult):
            # An unknown row count may become known. sqlite3 gives 0 until the rows are fetched.
            unknown = (-1, 0) if self.vendor == "sqlite" and result.returns_rows else (-1,)
            is_unknown = result.rowcount in unknown and not self.is_watched
            seen |= {"rowcount": ANY if is_unknown else result.rowcount}
            seen |= {"returns_rows": result.returns_rows}
            if has_key:
                seen["key"] = result.inserted_primary_key and tuple(result.inserted_primary_key)
                seen["defaults"] = result.returned_defaults and result.returned_defaults._asdict()
                seen["lastrowid"] = self.vendor != "postgresql" and result.lastrowid
        try:
            seen["columns"] = list(result.keys())
            seen["rows"] = sorted(([*map(describe, row)] for row in result), key=repr)
        except sa.exc.ResourceClosedError:
            seen["rows"] = None
        return seen

    def flush(self, *objects):
        self.session.add_all(objects)
        self.session.flush()
        return [describe(instance) for instance in objects]

    def returning(self, statement):
        """Add one of the forms of RETURNING, or none."""
        verb = "insert" if statement.is_insert else "update" if statement.is_update else "delete"
        c = self.cards.c
        forms = [[c.id], [c.points + 1, c.lane.label("id")], [self.cards], [sa.literal_column("*")]]
        if statement.table is not self.cards:  # an ORM statement
            forms = [
                [self.Card],
                [self.Card.code, self.Card.id],
                forms[-1 if verb == "insert" else 0],
            ]
        is_supported = getattr(self.dialect, f"{verb}_returning")
        is_wanted = self.random.random() < 0.5
        return (
            statement.returning(*self.choose(*forms)) if is_supported and is_wanted else statement
        )

    def match(self):
        card, board = self.Card, self.Board
        batch = sa.select(card.id).where(card.lane == self.small()).order_by(card.id).limit(2)
        return self.choose(
            card.id == self.key(),
            card.id.in_(self.keys()),
            card.code > self.key(),
            card.lane == self.small(),
            sa.and_(card.id.in_(self.keys(6)), card.lane != self.small()),
            sa.or_(card.lane.is_(None), card.points.between(2, self.key())),
            card.board_id.in_(sa.select(board.id).where(board.team_id == self.small())),
            card.board.has(board.team_id == self.small()),
            card.id.in_(sa.select(batch.subquery().c.id)),
        )

    def match_unrepeatable(self):
        tick = sa.select(sa.func.tick()).scalar_subquery()
        return self.choose(self.cards.c.lane == tick % 3 + 1, sa.text("abs(code) > 6"))

    def synchronize(self):
        return {"synchronize_session": self.choose("auto", "fetch", False)}

    def build_rows(self, count=3):
        """Return new cards, with or without keys."""
        if self.choose(True, False):
            return [self.values() | {"id": self.fresh()} for _ in range(count)]
        self.accept_miss("mysql")  # which does not return generated keys
        self.accept_keyless_batch()
        return [self.values() for _ in range(count)]

    def accept_keyless_batch(self):
        if self.dialect.is_async:  # these adapters return no rows from executemany
            self.accept_miss()

    def upsert(self, table, key, names):
        dialect = {"sqlite": sqlite, "postgresql": postgresql, "mysql": mysql}[self.vendor]
        statement = dialect.insert(table)
        if self.vendor == "mysql":
            if not names:
                return statement.prefix_with("IGNORE")
            return statement.on_duplicate_key_update({n: statement.inserted[n] for n in names})
        if not names:
            return statement.on_conflict_do_nothing()
        where = self.choose(None, None, table.c.lane != 1)
        values = {name: statement.excluded[name] for name in names}
        return statement.on_conflict_do_update(index_elements=[key], set_=values, where=where)

    # Flushes

    def write_flush_inserts(self):
        bug = self.Bug(**self.values(), severity=self.small())
        return self.flush(self.Card(**self.values()), self.Card(**self.values()), bug)

    def write_flush_changes(self):
        *cards, last = (self.session.get_one(self.Card, key) for key in self.keys())
        for card in cards:
            for name, value in self.change().items():
                setattr(card, name, value)
        cards[0].points = self.Card.points + self.fresh()
        self.session.delete(last)
        return self.flush(*cards)

    def write_flush_subclass(self):
        bug = self.session.get_one(self.Bug, self.choose(10, 11, 12))
        if self.choose(True, False):
            self.session.delete(bug)
            return self.flush()
        bug.severity, bug.lane = self.small(), self.small()
        return self.flush(bug)

    def write_flush_key(self):
        card = self.session.get_one(self.Card, self.small())
        card.id = self.fresh()
        return self.flush(card)

    def write_flush_relations(self):
        card = self.session.get_one(self.Card, self.key())
        card.labels = [self.session.get_one(self.Label, self.small())]
        board = self.session.get_one(self.Board, self.small())
        board.team = self.session.get_one(self.Team, self.small())
        return self.flush(card, board)

    def write_flush_duplicate(self):
        return self.flush(self.Card(**self.values()), self.Card(**self.values(), code=self.key()))

    # Inserts

    def write_insert(self):
        statement = sa.insert(self.cards).values(self.values())
        return self.execute(self.choose(statement, statement.return_defaults()), has_key=True)

    def write_insert_with_key(self):
        row = self.values() | {"id": self.fresh()}
        return self.execute(sa.insert(self.cards), row, has_key=True)

    def write_insert_returning(self):
        statement = sa.insert(self.choose(self.Card, self.cards)).values(self.values())
        return self.execute(self.returning(statement))

    def write_insert_values(self):
        return self.execute(self.returning(sa.insert(self.cards).values(self.build_rows())))

    def write_insert_many(self):
        statement = sa.insert(self.choose(self.Card, self.cards))
        if self.dialect.insert_returning and self.choose(True, False):
            statement = statement.returning(self.Card.id, self.Card.points)
        return self.execute(statement, self.build_rows())

    def write_insert_from_select(self):
        self.accept_miss("mysql")
        card = self.Card
        source = sa.select(card.board_id, card.lane, card.points).where(self.match())
        names = ["board_id", "lane", "points"]
        return self.execute(sa.insert(self.cards).from_select(names, source.order_by(card.id)))

    def write_insert_duplicate(self):
        """Some drivers keep the rows before the duplicate."""
        codes = self.fresh(), self.key(), self.fresh()
        rows = [self.values() | {"id": self.fresh(), "code": code} for code in codes]
        return self.execute(sa.insert(self.cards), rows)

    def write_legacy_bulk_methods(self):
        cards = [self.Card(**row) for row in self.build_rows()]
        self.session.bulk_save_objects(cards, return_defaults=self.choose(True, False))
        self.session.bulk_update_mappings(self.Card, [{"id": self.key()} | self.change()])
        return [describe(card) for card in cards]

    def write_upsert(self):
        key = self.choose("id", "code")
        if key == "code":
            self.accept_miss("mysql")
            self.accept_keyless_batch()
        rows = [self.values() | {key: value} for value in (*self.keys(2), self.fresh())]
        statement = self.upsert(self.cards, key, self.choose([], [*self.change()], ["lane"]))
        if self.choose(True, False):
            return self.execute(statement, rows)
        return self.execute(self.returning(statement.values(rows)))

    def write_upsert_key(self):
        self.accept_miss("postgresql", "mysql")
        row = self.values() | {"id": self.fresh(), "code": self.small()}
        return self.execute(self.upsert(self.cards, "code", ["id", "lane"]).values(row))

    # Updates

    def write_update(self):
        statement = sa.update(self.Card).where(self.match()).values(self.change())
        return self.execute(self.returning(statement), **self.synchronize())

    def write_update_core(self):
        values = {"lane": self.cards.c.lane + 1, "points": self.cards.c.points + self.fresh()}
        return self.execute(self.returning(self.cards.update().where(self.match()).values(values)))

    def write_update_by_text(self):
        """Text gets no parentheses, so its OR also applies to the key."""
        text = sa.text("points > 1 OR cards.lane IN (:low, 3)").bindparams(low=self.small())
        statement = self.cards.update().where(self.cards.c.id == self.key(), text)
        return self.execute(statement.values(self.change()))

    def write_update_unique(self):
        key, c = self.key(), self.cards.c
        values = self.change() | {"code": self.choose(key, None, self.fresh(), c.code + 0)}
        return self.execute(self.cards.update().where(c.id == key).values(values))

    def write_update_all(self):
        return self.execute(self.cards.update().values(self.change()))

    def write_update_query(self):
        return self.session.query(self.Card).filter(self.match()).update(self.change())

    def write_update_join(self):
        card, board = self.Card, self.Board
        weight = sa.select(sa.func.sum(self.Label.weight)).where(self.Label.id == board.team_id)
        points = sa.func.coalesce(weight.scalar_subquery(), 0) + self.fresh()
        statement = sa.update(card).where(card.board_id == board.id, board.id != self.small())
        values = self.choose({"points": points}, {"points": points, "lane": board.team_id})
        return self.execute(statement.values(values), **self.synchronize())

    def write_update_join_in_batches(self):
        card, board = self.Card, self.Board
        batch = sa.select(card.id).where(card.id > self.small()).order_by(card.id).limit(4)
        if self.vendor == "mysql":  # which has no LIMIT directly in IN
            batch = sa.select(batch.subquery().c.id)
        weight = sa.select(sa.func.sum(self.Label.weight)).where(self.Label.id == board.team_id)
        statement = sa.update(card).where(card.board_id == board.id, card.id.in_(batch))
        return self.execute(statement.values(points=sa.func.coalesce(weight.scalar_subquery(), 0)))

    def write_update_with_loader_criteria(self):
        card, board = self.Card, self.Board
        statement = sa.update(card).where(card.board_id == board.id).values(self.change())
        model = self.choose(card, board)
        option = orm.with_loader_criteria(model, model.id != self.small())
        return self.execute(statement.options(option), synchronize_session=False)

    def write_update_cte(self):
        c = self.cards.c
        chosen = sa.select(c.id, c.points).where(c.lane == self.small()).order_by(c.id).limit(2)
        chosen = chosen.subquery() if self.vendor == "mysql" else chosen.cte()
        values = self.change() | {"points": chosen.c.points + self.fresh()}
        if self.vendor == "sqlite":  # sqlite3 would not begin a transaction before WITH
            self.execute(sa.delete(self.Label).where(sa.false()))
        return self.execute(self.cards.update().where(c.id == chosen.c.id).values(values))

    def write_update_lambda(self):
        card, key, lane, points = self.Card, self.key(), self.small(), self.fresh()
        statement = sa.lambda_stmt(lambda: sa.update(card).where(card.id >= key))
        statement += lambda base: base.values(lane=lane, points=points)
        return self.execute(statement, **self.synchronize())

    def write_update_many_by_key(self):
        return self.execute(sa.update(self.Card), [{"id": k} | self.change() for k in self.keys()])

    def write_update_many_by_condition(self):
        self.accept_miss("mysql")  # a row that matches twice looks like one that started to match
        self.accept_keyless_batch()
        statement = self.cards.update().where(self.cards.c.lane == sa.bindparam("old"))
        rows = [{"old": old, "lane": self.small(), "points": self.fresh()} for old in (1, 2)]
        return self.execute(statement, rows)

    def write_update_key(self):
        statement = self.cards.update().where(self.cards.c.id == self.small())
        return self.execute(self.returning(statement.values(id=self.fresh())))

    def write_update_keys_by_expression(self):
        self.accept_miss("mysql")  # which does not return the new keys
        c = self.cards.c
        return self.execute(self.cards.update().where(c.code <= 3).values(id=c.id + self.fresh()))

    def write_update_violation(self):
        values = self.change() | self.choose({"code": 1}, {"board_id": 99}, {"points": None})
        return self.execute(self.cards.update().where(self.match()).values(values))

    def write_update_unrepeatable(self):
        self.accept_miss("sqlite", "mysql")
        statement = self.cards.update().where(self.match_unrepeatable()).values(self.change())
        return self.execute(statement), self.session.scalar(sa.select(sa.func.tick()))

    def write_update_parents(self):
        boards = sa.update(self.Board).where(self.Board.id > self.small())
        teams = sa.update(self.Team).where(self.Team.owner == self.small())
        return self.execute(self.choose(boards.values(team_id=self.small()), teams.values(owner=5)))

    # Deletes

    def write_delete(self):
        statement = sa.delete(self.choose(self.Card, self.cards)).where(self.match())
        return self.execute(self.returning(statement), **self.synchronize())

    def write_delete_all(self):
        """Under row-level security, this deletes rows that the application cannot read."""
        if self.random.random() < 0.5 or self.job.scenario != "plain":
            return self.execute(self.cards.delete())
        return self.execute(self.links.delete())

    def write_delete_join(self):
        boards = self.Board.__table__
        joined = sa.and_(self.cards.c.board_id == boards.c.id, boards.c.team_id == self.small())
        if self.vendor == "sqlite":  # which has no USING
            joined = sa.exists().where(joined)
        return self.execute(self.cards.delete().where(joined))

    def write_delete_lambda(self):
        card, lane = self.Card, self.small()
        statement = sa.lambda_stmt(lambda: sa.delete(card).where(card.lane == lane))
        return self.execute(statement, **self.synchronize())

    def write_delete_many(self):
        statement = self.cards.delete().where(self.cards.c.id == sa.bindparam("key"))
        return self.execute(statement, [{"key": key} for key in self.keys()])

    def write_delete_unrepeatable(self):
        self.accept_miss()  # the rows in `bugs` go with the cards, and must be read first
        statement = self.cards.delete().where(self.match_unrepeatable())
        return self.execute(statement), self.session.scalar(sa.select(sa.func.tick()))

    def write_delete_parent(self):
        model = self.choose(self.Team, self.Board, self.Label)
        return self.execute(sa.delete(model).where(model.id == self.small()))

    def write_links(self):
        links, rows = self.links, [{"card_id": key, "label_id": 3} for key in self.keys(2)]
        chosen = links.c.label_id == self.choose(1, 2)
        return [
            self.execute(links.delete().where(links.c.label_id == 3)),
            self.execute(links.insert(), rows),
            self.execute(
                self.choose(links.delete(), links.update().values(label_id=None)).where(chosen)
            ),
        ]

    # Unusual keys

    def change_uuid_rows(self, model):
        keys, table = [self.uuid() for _ in range(4)], model.__table__
        rows = [{"id": key, "lane": self.small(), "points": 0} for key in keys]
        first = model(**rows[0])
        seen = [self.flush(first), self.execute(table.insert(), rows[1:])]
        first.lane, first.id = 4, self.choose(first.id, self.uuid())
        upsert = self.upsert(table, "id", ["lane"]).values(rows[1] | {"lane": 5})
        update = sa.update(model).where(self.choose(model.id.in_(keys[2:]), model.lane < 3))
        seen += [self.flush(first), self.execute(upsert), self.execute(update.values(lane=6))]
        return seen, self.execute(sa.delete(model).where(model.id == keys[3]))

    def keyed_by_custom_type(self):
        return self.change_uuid_rows(self.Token)

    def keyed_by_uuid(self):
        return self.change_uuid_rows(self.Ticket)

    def keyed_by_timestamp(self):
        taken_at = datetime.fromisoformat("2021-02-03").replace(year=self.fresh() % 7000 + 2021)
        reading = self.Reading(lane=self.small(), taken_at=taken_at, points=0)
        seen = self.flush(reading)
        reading.points, reading.lane = self.fresh(), self.small()
        return seen, self.flush(reading)

    def keyed_by_default_insert(self):
        self.accept_miss("mysql")
        statement = self.Reading.__table__.insert().values(lane=self.fresh(), points=0)
        return self.execute(statement, has_key=True)

    def keyed_by_default_update(self):
        statement = sa.update(self.Reading).where(self.Reading.lane <= self.small())
        return self.execute(statement.values(points=self.fresh()))

    def keyed_by_default_move(self):
        statement = sa.update(self.Reading).where(self.Reading.lane == self.choose(1, 2))
        return self.execute(statement.values(lane=self.fresh()))

    def keyed_by_default_delete(self):
        return self.execute(sa.delete(self.Reading).where(self.Reading.lane == self.choose(1, 2)))

    # Many rows in one channel

    def bulk_insert(self):
        rows = [{"id": key, "board_id": 4, "lane": 5} for key in self.bulk_keys]
        return self.execute(sa.insert(self.Card), rows)

    def bulk_update_by_keys(self):
        statement = self.cards.update().where(self.cards.c.id.in_(self.bulk_keys))
        return self.execute(statement.values(points=1))

    def bulk_move(self):
        return self.execute(sa.update(self.Card).where(self.Card.lane == 5).values(lane=6))

    def bulk_move_parent(self):
        return self.execute(sa.update(self.Board).where(self.Board.id == 4).values(team_id=3))

    def bulk_upsert(self):
        rows = [{"id": key, "lane": 7} for key in self.bulk_keys]
        return self.execute(self.upsert(self.cards, "id", ["lane"]), rows)

    def bulk_link(self):
        rows = [{"card_id": key, "label_id": 3} for key in self.bulk_keys]
        return self.execute(self.links.insert(), rows)

    def bulk_unlink(self):
        return self.execute(self.links.delete().where(self.links.c.label_id == 3))

    def bulk_cascade(self):
        return self.execute(sa.delete(self.Board).where(self.Board.id == 4))

    def bulk_flush_custom_keys(self):
        return self.flush(*(self.Token(id=self.uuid(), lane=1, points=0) for _ in self.bulk_keys))

    def bulk_move_custom_keys(self):
        return self.execute(sa.update(self.Token).where(self.Token.lane == 1).values(lane=2))

    def bulk_delete_custom_keys(self):
        return self.execute(sa.delete(self.Token).where(self.Token.lane == 2))
