"""A handler gets its cleanup even if its ORM is imported only during its first call."""

import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

pytestmark = pytest.mark.slow

MAIN = """
import asyncio, sys
from tidegate import EventBus
from tidegate.events import RawEvent, Retry
{handler}

async def main():
    bus = EventBus(error_sink=lambda error, _: print(type(error.__cause__).__name__))
    bus.subscribe("charge", bill, retry=Retry(attempts=1))
    async with bus:
        assert "sqlalchemy" not in sys.modules and "django" not in sys.modules
        for amount in {amounts}:
            await bus.publish(RawEvent("charge", amount), key="account")

asyncio.run(main())
"""
BILL = """
{at_top}

def bill(amount):
    {inside}
    ledger.owner.execute(ledger.INSERT, dict(amount=amount))
    if amount == 13:
        raise ValueError
    ledger.owner.commit()
"""
LEDGER = """
from sqlalchemy import create_engine, text
INSERT = text("INSERT INTO charges VALUES (:amount)")
engine = create_engine("sqlite:///ledger.db")
"""
OWNERS = {
    "connection": "owner = engine.connect()",
    "session": "from sqlalchemy.orm import Session\nowner = Session(engine)",
    "scoped": "from sqlalchemy import orm\nowner = orm.scoped_session(orm.sessionmaker(engine))",
    "flask": """
import flask, flask_sqlalchemy
app = flask.Flask("ledger")
app.config["SQLALCHEMY_DATABASE_URI"] = f"sqlite:///{app.root_path}/ledger.db"
db = flask_sqlalchemy.SQLAlchemy(app)
with app.app_context():
    owner = db.session.session_factory(bind=db.engine)
    owner.get_bind = lambda engine=db.engine, **_: engine
""",
}
# SQLAlchemy itself fails if its own imports are lazy.
ALL_LAZY = """
sys.set_lazy_imports_filter(lambda importer, *_: not importer.startswith("sqlalchemy"))
sys.set_lazy_imports("all")
import ledger
"""
DJANGO_LEDGER = """
import django
from django.conf import settings
from psycopg.conninfo import conninfo_to_dict
options = conninfo_to_dict({url!r}) | {options}
database = dict(ENGINE="django.db.backends.postgresql", NAME=options.pop("dbname"), OPTIONS=options)
settings.configure(DATABASES=dict(default=database))
django.setup()
from django.db import connection

def execute(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)
"""


def run(folder, handler, ledger="", *, amounts=(13, 20)):
    """Return the words that the program prints, which include the class of each call's error."""
    (folder / "ledger.py").write_text(ledger)
    main = MAIN.format(handler=handler, amounts=amounts)
    (folder / "main.py").write_text(main)
    command = [sys.executable, "main.py"]
    done = subprocess.run(
        command, cwd=folder, capture_output=True, text=True, timeout=100, check=False
    )
    assert done.returncode == 0, done.stderr
    return done.stdout.split()


@pytest.fixture
def read_charges(tmp_path):
    with closing(sqlite3.connect(tmp_path / "ledger.db")) as database:
        database.execute("CREATE TABLE charges (amount INTEGER)")
        yield lambda: [amount for (amount,) in database.execute("SELECT amount FROM charges")]


@pytest.mark.parametrize(
    ("owner", "at_top", "inside"),
    [
        *(pytest.param(owner, "lazy import ledger", "", id=owner) for owner in OWNERS),
        pytest.param("scoped", "", "import ledger", id="inside"),
        pytest.param("scoped", ALL_LAZY, "", id="all"),
    ],
)
def test_a_failed_first_call_is_rolled_back(tmp_path, read_charges, owner, at_top, inside):
    handler = BILL.format(at_top=at_top, inside=inside)
    assert run(tmp_path, handler, LEDGER + OWNERS[owner]) == ["ValueError"]
    assert read_charges() == [20]


def test_a_failed_first_call_spares_the_transaction_of_another_thread(tmp_path, read_charges):
    handler = """
from concurrent.futures import ThreadPoolExecutor
lazy import ledger

def bill(amount):
    with ThreadPoolExecutor() as pool:
        pool.submit(lambda: ledger.owner.execute(ledger.INSERT, dict(amount=amount))).result()
    if amount == 13:
        raise ValueError
    ledger.owner.commit()
"""
    assert run(tmp_path, handler, LEDGER + OWNERS["session"]) == ["ValueError"]
    assert read_charges() == [13, 20]


def test_a_handler_without_sql_imports_no_orm(tmp_path):
    handler = 'def bill(amount): print("sqlalchemy" in sys.modules, "django" in sys.modules)'
    assert run(tmp_path, handler) == ["False"] * 4


def test_sqlalchemy_keeps_its_own_loader(tmp_path):
    handler = """
def bill(amount):
    from sqlalchemy import engine, orm
    for module in engine, orm:
        print(type(module.__loader__).__name__, type(module.__spec__.loader).__name__)
"""
    assert run(tmp_path, handler, amounts=[1]) == ["SourceFileLoader"] * 4


def test_the_first_call_returns_djangos_pooled_connection(tmp_path, postgres_url):
    handler = """
lazy import ledger

def bill(amount):
    if amount == 13:
        ledger.execute("SELECT 1")
    else:
        print(ledger.connection.pool.get_stats()["pool_available"])
        ledger.connection.close_pool()
"""
    ledger = DJANGO_LEDGER.format(url=postgres_url, options={"pool": {"min_size": 1}})
    assert run(tmp_path, handler, ledger) == ["1"]


@pytest.mark.parametrize("broken_call", [1, 2])
def test_an_async_handler_gets_a_new_django_connection(tmp_path, postgres_url, broken_call):
    handler = f"""
from asgiref.sync import sync_to_async
lazy import ledger

async def bill(amount):
    is_broken = amount == {broken_call}
    sql = "SELECT pg_terminate_backend(pg_backend_pid())" if is_broken else "SELECT 1"
    await sync_to_async(ledger.execute)(sql)
"""
    ledger = DJANGO_LEDGER.format(url=postgres_url, options={})
    assert run(tmp_path, handler, ledger, amounts=[1, 2, 3]) == ["OperationalError"]
