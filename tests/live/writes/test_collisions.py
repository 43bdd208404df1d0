"""Templates that can give two owners one channel are refused, and those that only look so work."""

import datetime as dt
import decimal
import enum
import uuid

import pytest
import sqlalchemy as sa
from fastapi import FastAPI
from sqlalchemy.dialects import postgresql
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, relationship

from tidegate import Live
from tidegate.errors import ConfigError
from tidegate.testing import capture_published


class Status(enum.Enum):
    OPEN = "open"
    OPEN_LATE = "open-late"
    LATE = "late"


class Guid(sa.TypeDecorator):
    impl = sa.CHAR(32)
    cache_ok = True

    def load_dialect_impl(self, dialect):
        return postgresql.UUID() if dialect.name == "postgresql" else self.impl_instance


@pytest.fixture
def database(tmp_path):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/app.db")
    yield engine
    engine.dispose()


@pytest.fixture
def base():
    class Base(DeclarativeBase):
        pass

    return Base


@pytest.fixture
def note(base):
    class Note(base):
        __tablename__ = "notes"
        id: Mapped[int] = mapped_column(primary_key=True)
        name: Mapped[str | None] = mapped_column()
        key: Mapped[uuid.UUID | None]
        text_key: Mapped[str | None] = mapped_column(sa.Uuid(as_uuid=False))
        guid: Mapped[str | None] = mapped_column(Guid)
        day: Mapped[dt.date | None]
        status: Mapped[Status | None]
        is_done: Mapped[bool | None]
        price: Mapped[decimal.Decimal | None]
        lower = sa.orm.column_property(sa.func.lower(name))

    return Note


@pytest.mark.parametrize(
    "templates",
    [
        ["user:{id}", "user:{id}:billing", "user:all", "pair:{id}-{name}"],
        ["user:{name}", "user:{id}", "billing:{name}", "a:{name}:{name}"],
        ["pair:{key}-{key}", "named:{key}-{name}", "on:{day}-{id}", "both:{key}{day}"],
        ["a:{key}", "a:{key}:billing", "a:add", "a:{id}:{id}"],
        ["a:{text_key}", "a:{text_key}:billing", "b:{guid}", "b:{guid}:billing"],
        ["day:{day}", "day:{day}:totals", "day:2020"],
        ["order:{status}", "order:{status}:count", "order:note", "pair:{status}-{id}"],
        ["done:{is_done}", "done:all", "price:{price}", "price:{price}:count"],
        ["notes:{@schema}", "notes:{@schema}:{name}", "other:{@schema}-{id}"],
    ],
)
def test_unambiguous_templates_are_accepted(database, note, templates):
    Live(database).watch(note, templates)


@pytest.mark.parametrize(
    "templates",
    [
        ["user:{name}", "user:{name}:billing"],
        ["user:{lower}", "user:{lower}:billing"],
        ["user:{name}", "user:all"],
        ["user:{name}", "user:{id}:{id}"],
        ["user:{id}", "user:1"],
        ["order:{status}", "order:open"],
        ["order:{status}", "order:{status}-late"],
        ["pair:{name}-{name}"],
        ["pair:{id}{id}"],
        ["pair:{name}-{key}-{name}"],
        ["pair:{status}-{name}"],
        ["user:{@schema}_{name}"],
    ],
)
def test_ambiguous_templates_are_refused(database, note, templates):
    live = Live(database)
    *earlier, last = templates
    for template in earlier:
        live.watch(note, template)
    with pytest.raises(ConfigError, match=r"the same name.*allow_shared_channels=True") as raised:
        live.watch(note, last)
    assert all(repr(template) in str(raised.value) for template in templates)
    live.watch(note, last, allow_shared_channels=True)


def test_refused_watch_publishes_nothing(database, note):
    live = Live(database)
    live.watch(note, "user:{name}")
    with pytest.raises(ConfigError):
        live.watch(note, "user:{name}:billing")
    note.metadata.create_all(database)
    with capture_published() as events, Session(database) as session, session.begin():
        session.add(note(name="ann"))
    assert [event.channel for event in events] == ["user:ann"]


def test_one_template_is_checked_with_each_models_type(database, base, note):
    class Order(base):
        __tablename__ = "orders"
        name: Mapped[int] = mapped_column(primary_key=True)

    live = Live(database)
    live.watch(note, "user:{name}")
    with pytest.raises(ConfigError, match="the same name"):
        live.watch(Order, ["user:{name}", "user:{name}:billing"])


def watch_invoices(live, base, field, target):
    class Invoice(base):
        __tablename__ = "invoices"
        id: Mapped[int] = mapped_column(primary_key=True)
        owner_key = mapped_column(sa.ForeignKey("owners.key"))
        owner = relationship(target)

    live.watch(Invoice, [f"user:{{{field}}}", f"user:{{{field}}}:billing"])
    return Invoice


def define_owner(base, kind):
    class Owner(base):
        __tablename__ = "owners"
        key: Mapped[kind] = mapped_column(primary_key=True)

    return Owner


@pytest.mark.parametrize("field", ["owner_key", "owner.key"])
def test_later_model_with_an_integer_is_accepted(database, base, field):
    watch_invoices(Live(database), base, field, "Owner")
    define_owner(base, int)


@pytest.mark.parametrize("field", ["owner_key", "owner.key"])
def test_later_model_with_a_string_is_refused(database, base, field):
    watch_invoices(Live(database), base, field, "Owner")
    with pytest.raises(ConfigError, match="the same name"):
        define_owner(base, str)


@pytest.mark.anyio
async def test_relationship_to_a_lambda_is_checked_at_startup(database, base, caplog):
    app = FastAPI()
    live = Live(database)
    owner = define_owner(base, str)
    watch_invoices(live, base, "owner.key", lambda: owner)
    live.channels(app, "/live")(lambda: ["news"])
    base.metadata.create_all(database)
    async with app.router.lifespan_context(app):
        assert "Live updates are not running: The channel templates" in caplog.text
