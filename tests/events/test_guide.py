"""The parts of docs/guides/events.md that tests/test_readme.py cannot run as they stand.

Each runs in a process of its own, because an event's declaration lasts as long as the process.
"""

import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import sqlalchemy as sa

from tests.events.outbox.support import sync_engine, with_driver
from tests.support.manual import ROOT, fences, lay_out, run
from tests.support.servers import wait_until

pytestmark = pytest.mark.slow

GUIDE = ROOT / "docs/guides/events.md"

CELERY_TASK = """
class InvoiceTask:
    is_available = False

    def delay(self, order_id):
        if not self.is_available:
            self.is_available = True
            raise ConnectionError("Celery's broker is unavailable")
        print("queued invoice", order_id)
        loop.call_soon_threadsafe(handled.set)

render_invoice = InvoiceTask()
runner = asyncio.Runner()
loop = runner.get_loop()
"""


def test_the_celery_handler_retries_on_the_tables_that_the_command_creates(tmp_path):
    lay_out(GUIDE, tmp_path)
    tables = GUIDE.with_name("outbox.md").read_text("utf-8")
    [arguments] = re.findall(r"`tidegate (db upgrade .*?)`", tables)
    arguments = arguments.replace("URL", "sqlite:///shop.db")
    run([Path(sys.executable).with_name("tidegate"), *arguments.split()], tmp_path)

    [handler] = [fence.text for fence in fences(GUIDE) if "render_invoice" in fence.text]
    program = (tmp_path / "receipts.py").read_text("utf-8")
    setup = program[: program.index("@bus.on")]
    main = program[program.index("async def main") :]
    main = main.replace("await bus.create_tables()", "")
    main = main.replace("asyncio.run(", "with runner: runner.run(")

    output = run([sys.executable, "-c", setup + CELERY_TASK + handler + main], tmp_path)
    assert output == "queued invoice 2\n"


MODELS = """
from sqlalchemy.orm import DeclarativeBase

class Base(DeclarativeBase):
    pass
"""


def set_up_alembic(folder):
    """Create a project with the guide's models, and return the guide's Alembic commands."""
    [models] = [fence.text for fence in fences(GUIDE) if "outbox_metadata" in fence.text]
    return create_project(folder, models, "sqlite:///shop.db", "target_metadata = Base.metadata")


def create_project(folder, models, database_url, target_metadata):
    (folder / "models.py").write_text(MODELS + models, "utf-8")
    run([sys.executable, "-m", "alembic", "init", "migrations"], folder)
    settings = folder / "alembic.ini"
    url = "driver://user:pass@localhost/dbname"
    settings.write_text(settings.read_text("utf-8").replace(url, database_url), "utf-8")
    env = folder / "migrations/env.py"
    metadata = f"from models import *\n{target_metadata}"
    env.write_text(env.read_text("utf-8").replace("target_metadata = None", metadata), "utf-8")
    [commands] = [fence.text for fence in fences(GUIDE) if fence.text.startswith("alembic")]
    return [[sys.executable, "-m", *shlex.split(line)] for line in commands.splitlines()]


def test_the_first_example_runs_on_the_tables_that_alembic_creates(tmp_path):
    lay_out(GUIDE, tmp_path)
    for command in set_up_alembic(tmp_path):
        run(command, tmp_path)
    program = (tmp_path / "receipts.py").read_text("utf-8")
    program = program.replace("await bus.create_tables()", "")
    assert run([sys.executable, "-c", program], tmp_path) == "receipt for order 2\n"


def test_alembic_finds_no_tables_to_add_after_create_tables(tmp_path):
    lay_out(GUIDE, tmp_path)
    run([sys.executable, "receipts.py"], tmp_path)
    autogenerate, _ = set_up_alembic(tmp_path)
    run(autogenerate, tmp_path)
    [migration] = (tmp_path / "migrations/versions").glob("*.py")
    assert "tidegate" not in migration.read_text("utf-8")


IN_A_SCHEMA = """
import asyncio

from models import bus
from tidegate.events import RawEvent

async def main():
    handled = asyncio.Event()

    @bus.on("order.paid", name="ship")
    async def ship(order):
        handled.set()

    async with bus:
        await bus.publish(RawEvent("order.paid", {}), id="order:7")
        await handled.wait()

asyncio.run(main())
"""


def test_alembic_creates_the_tables_in_a_schema_of_their_own(tmp_path, postgres_url):
    page = GUIDE.with_name("outbox.md")
    text = page.read_text("utf-8")
    [models] = [fence.text for fence in fences(page) if "bus_metadata" in fence.text]
    [target_metadata] = re.findall(r"`(target_metadata = .*?)`", text)
    [option] = re.findall(r"`(--schema \w+)`", text)
    models = f"url = {postgres_url!r}\n{models}"
    for command in create_project(tmp_path, models, with_driver(postgres_url), target_metadata):
        run(command, tmp_path)
    run([sys.executable, "-m", "alembic", "check"], tmp_path)

    inspector = sa.inspect(sync_engine(postgres_url))
    assert inspector.get_table_names() == ["alembic_version"]
    rows = re.search(r"^\| Tables, after .*?\n(.*?)\n\n", text, re.MULTILINE | re.DOTALL)[1]
    explained = [f"tidegate_{name}" for name in re.findall(r"`(\w+)`", rows)]
    assert sorted(inspector.get_table_names("tidegate")) == sorted(explained)

    run([sys.executable, "-c", IN_A_SCHEMA], tmp_path)
    trace = [sys.executable, "-m", "tidegate", "outbox", "trace", "--url", postgres_url]
    assert "order:7" in run([*trace, *option.split()], tmp_path)


ROUTES = """
import threading
import warnings

with warnings.catch_warnings():
    # The oldest Starlette's test client uses a name that anyio has since deprecated.
    warnings.filterwarnings("ignore", "The anyio.abc.BlockingPortal alias", DeprecationWarning)
    from fastapi.testclient import TestClient
from sqlalchemy import create_engine
from sqlalchemy.event import listen
from sqlalchemy.orm import Session

from shop import OrderPaid, app, bus, shipped
from tests.support.servers import wait_until

engine = create_engine("sqlite:///shop.db")
statement_threads = set()
listen(engine, "before_cursor_execute", lambda *_: statement_threads.add(threading.get_ident()))

@app.post("/pay/{{order_id}}")
{kind} pay(order_id: int, commits: bool):
    event = OrderPaid(order_id=order_id)
    statement_threads.clear()
    with Session(engine) as session:
        {call}
        assert statement_threads == {{threading.get_ident()}}
        if commits:
            session.commit()

with TestClient(app) as client:
    client.post("/pay/1?commits=false").raise_for_status()
    client.post("/pay/2?commits=true").raise_for_status()
    wait_until(lambda: 2 in shipped, 60)
engine.dispose()
print(list(shipped))
"""


@pytest.mark.parametrize(
    ("kind", "call"),
    [
        ("async def", "await bus.publish(event, tx=session)"),
        ("async def", "bus.publish_sync(event, tx=session)"),  # as its docstring allows
        ("def", "bus.publish_sync(event, tx=session)"),
    ],
)
def test_a_route_publishes_in_a_synchronous_session(tmp_path, kind, call):
    assert f"`{call}`" in GUIDE.read_text("utf-8")
    lay_out(GUIDE, tmp_path)
    program = ROUTES.format(kind=kind, call=call)
    assert run([sys.executable, "-c", program], tmp_path, PYTHONPATH=str(ROOT)) == "[2]\n"


MAIL_OUTAGE = """
from tidegate.events import Retry

calls = []
bus = EventBus.durable(
    "sqlite:///shop.db", retry=Retry(attempts=2), error_sink=lambda *_: handled.set()
)

@bus.on(OrderPaid, name="send_receipt")
def send_receipt(paid: OrderPaid) -> None:
    calls.append(paid.order_id)
    raise ConnectionRefusedError("the mail server is unavailable")
"""


def test_a_mail_servers_outage_uses_up_the_handlers_attempts(tmp_path):
    [program] = [fence.text for fence in fences(GUIDE) if fence.name == "receipts.py"]
    setup = program[: program.index("@bus.on")]
    main = program[program.index("async def main") :]
    source = setup + MAIL_OUTAGE + main + "print(calls)"
    assert run([sys.executable, "-c", source], tmp_path) == "[2, 2]\n"


WEB_APPLICATION = """
import os

from fastapi import FastAPI
from sqlalchemy import NullPool
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

from tidegate import EventBus
from tidegate.events import RawEvent

url = "sqlite:///shop.db"
{recipe}
app = FastAPI()
engine = create_async_engine("sqlite+aiosqlite:///shop.db", poolclass=NullPool)

@bus.on("order.paid", name="ship")
async def ship(order):
    print("shipped", order, flush=True)

@app.post("/pay")
async def pay():
    async with AsyncSession(engine) as session, session.begin():
        await bus.publish(RawEvent("order.paid", 7), tx=session)
"""

PAYMENT = """
import asyncio

import httpx

from tidegate.errors import BusNotStarted
from web import app, bus

async def main():
    await bus.create_tables()
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app)) as client:
        try:
            print((await client.post("http://shop/pay")).status_code)
        except BusNotStarted:
            print("BusNotStarted")

asyncio.run(main())
"""


def write_web_application(folder):
    [recipe] = [fence.text for fence in fences(GUIDE) if '"ROLE"' in fence.text]
    (folder / "web.py").write_text(WEB_APPLICATION.format(recipe=recipe), "utf-8")


def test_a_web_application_only_publishes_and_a_worker_runs_its_handler(tmp_path):
    write_web_application(tmp_path)
    assert run([sys.executable, "-c", PAYMENT], tmp_path, ROLE="web") == "200\n"
    output = tmp_path / "worker.log"
    command = [sys.executable, "-m", "tidegate", "worker", "web:bus"]
    with (
        output.open("w") as log,
        subprocess.Popen(command, cwd=tmp_path, stdout=log, stderr=log) as worker,
    ):
        try:
            wait_until(lambda: "shipped 7" in output.read_text("utf-8"), 60)
        finally:
            worker.terminate()
    assert "relay=" not in output.read_text("utf-8")


def test_a_web_application_without_its_variable_fails_to_publish(tmp_path):
    write_web_application(tmp_path)
    assert run([sys.executable, "-c", PAYMENT], tmp_path) == "BusNotStarted\n"
