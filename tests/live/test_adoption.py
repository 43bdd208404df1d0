"""An existing application (`todo/`) gains live updates, and runs on PostgreSQL with 4 workers."""

import asyncio
import os
import shutil
import signal
import subprocess
import sys
from contextlib import AsyncExitStack, chdir, contextmanager
from pathlib import Path
from types import SimpleNamespace

import httpx
import pytest
from playwright.async_api import expect

from tests.browser.conftest import browser, page  # noqa: F401 - fixtures
from tests.live.helpers import next_event, read_stream, sync_url
from tests.support.ports import free_port
from tests.support.servers import eventually, serve_command, wait_until
from tests.support.wheels import build_wheel, create_environment

pytestmark = [pytest.mark.server, pytest.mark.timeout(900)]

ROOT = Path(__file__).parents[2]
TIMEOUT = 120
# Each is a file, text in it, and its replacement. Empty text means the end of the file.
BACK_END = [
    ("models.py", "from sqlmodel", "from tidegate import Live\nfrom sqlmodel"),
    ("models.py", "", 'live = Live(engine)\nlive.watch(Item, channel="user:{owner_id}")\n'),
    ("main.py", "Item, engine\n", "Item, engine, live\n"),
    ("main.py", "", '@live.channels(app, "/live")\ndef channels(user: CurrentUser):\n'),
    ("main.py", "", '    return [f"user:{user.id}"]\n'),
]
PLAIN = [
    ("static/plain.html", "  import {", '  import { follow } from "/live/client.js";\n  import {'),
    ("static/plain.html", "load().then(show)", 'follow("/live", { getToken, load, onData: show })'),
]
REACT = [
    (
        "static/react.js",
        "import { load",
        'import { useFollow } from "tidegate/react";\nimport { getToken, load',
    ),
    (
        "static/react.js",
        "const [data, setData] = useState();\n  useEffect(() => void load().then(setData), []);",
        'const { data } = useFollow("/live", { getToken, load });',
    ),
]


def edit(folder, changes):
    """Apply changes, and return the number of new or changed lines."""
    count = 0
    for name, old, new in changes:
        before = (folder / name).read_text()
        assert old in before
        after = before.replace(old, new, 1) if old else before + new
        (folder / name).write_text(after)
        count += len(set(after.splitlines()) - set(before.splitlines()))
    return count


def run(*command, cwd, env=None):
    done = subprocess.run(
        command,
        cwd=cwd,
        env=os.environ | (env or {}),
        capture_output=True,
        text=True,
        timeout=600,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr


def install_wheel(folder):
    """Return the interpreter of a new environment with the wheel and the application's needs."""
    wheel = f"{build_wheel(folder)}[server,postgres]"
    own = "fastapi", "sqlmodel", "alembic", "psycopg[binary]", "pytest", "httpx"
    return str(create_environment(folder / "venv", wheel, *own) / "python")


@pytest.fixture(scope="module", params=["checkout", pytest.param("wheel", marks=pytest.mark.long)])
def todo(request, postgres, tmp_path_factory):
    folder = tmp_path_factory.mktemp("todo")
    shutil.copytree(Path(__file__).with_name("todo"), folder, dirs_exist_ok=True)
    (folder / "migrations/versions").mkdir()
    url = sync_url(postgres.create_database()).render_as_string(hide_password=False)
    env = {"DATABASE_URL": url, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONPATH": ""}
    python = sys.executable
    if request.param == "wheel":
        python = install_wheel(tmp_path_factory.mktemp("wheel"))

    def migrate_and_test():
        for command in (
            "alembic revision --autogenerate",
            "alembic upgrade head",
            "pytest own_tests.py",
        ):
            run(python, "-m", *command.split(), cwd=folder, env=env)

    migrate_and_test()
    back_end = edit(folder, BACK_END)
    lines = back_end + edit(folder, PLAIN), back_end + edit(folder, REACT)
    migrate_and_test()
    run(
        ROOT / "js/node_modules/.bin/esbuild",
        "react.js",
        "--bundle",
        "--outfile=bundle.js",
        f"--alias:tidegate/react={ROOT}/js/src/react.ts",
        cwd=folder / "static",
        env={"NODE_PATH": str(ROOT / "js/node_modules")},
    )
    return SimpleNamespace(folder=folder, python=python, env=env, lines=lines)


@contextmanager
def serve(todo, workers):
    port = free_port()
    options = f"--port={port}", f"--workers={workers}", "--timeout-worker-healthcheck=100"
    command = todo.python, "-m", "uvicorn", "main:app", "--no-access-log", *options
    with chdir(todo.folder), serve_command(*command, port=port, alive="/docs", env=todo.env) as url:
        wait_until(lambda: url.output.count("startup complete") == workers, TIMEOUT)
        yield url


@pytest.fixture(scope="module")
def cluster(todo):
    with serve(todo, 4) as url:
        yield url


def log_in(url):
    user = httpx.post(f"{url}/login?name=someone", timeout=TIMEOUT).json()
    headers = {"authorization": f"Bearer {user['token']}"}

    def post(path):
        return httpx.post(url + path, headers=headers, timeout=TIMEOUT)

    return SimpleNamespace(**user, headers=headers, post=post)


def test_adoption_takes_ten_lines_and_one_migration(todo):
    assert max(todo.lines) <= 10
    page_text = (ROOT / "docs/start/fastapi.md").read_text()
    assert all(
        line in page_text for _, old, new in BACK_END if not old for line in new.splitlines()
    )
    run(todo.python, "-m", "alembic", "check", cwd=todo.folder, env=todo.env)


def test_each_user_receives_the_own_events_on_any_worker(cluster):
    ada = log_in(cluster)
    for _ in range(12):
        bob = log_in(cluster)
        with read_stream(f"{cluster}/live?channel=user:{ada.id}", headers=bob.headers) as frames:
            ada.post("/items?title=private")
            number = bob.post("/items?title=own").json()
            assert next_event(frames) == (f"user:{bob.id}", "item.created", {"id": number})
    forged = f"{ada.token.rpartition('.')[0]}.{bob.token.rpartition('.')[2]}"
    assert (
        httpx.get(f"{cluster}/live", headers={"authorization": f"Bearer {forged}"}).status_code
        == 403
    )
    assert httpx.get(f"{cluster}/live").status_code == 401


@pytest.mark.browser
@pytest.mark.parametrize("front_end", ["plain", "react"])
async def test_the_page_ends_equal_to_the_database(cluster, page, front_end):  # noqa: F811
    ada, bob, streams = log_in(cluster), log_in(cluster), []
    page.on("response", lambda got: "tidegate-stream-id" in got.headers and streams.append(got))

    async def check(*titles):
        stored = await asyncio.to_thread(
            httpx.get, f"{cluster}/items", headers=ada.headers, timeout=TIMEOUT
        )
        assert stored.json() == [*titles]
        await expect(page.locator("li")).to_have_text([*titles], timeout=TIMEOUT * 1000)

    async def commit_during_load(route):
        stale = await route.fetch()
        ada.post("/items?title=early")
        await route.fulfill(response=stale)

    await page.route("**/items", commit_during_load, times=1)
    await page.goto(f"{cluster}/static/{front_end}.html#{ada.token}")
    await expect(page.locator("li")).to_have_text(["early"], timeout=TIMEOUT * 1000)

    assert ada.post("/items?title=forbidden").status_code == 409
    gift = ada.post("/items?title=gift").json()
    await check("early", "gift")
    ada.post(f"/items/{gift}/give?to={bob.id}")
    await check("early")
    bob.post(f"/items/{gift}/give?to={ada.id}")
    await check("early", "gift")

    await page.context.set_offline(True)
    ada.post("/items?title=offline")
    await page.context.set_offline(False)
    await check("early", "gift", "offline")

    opened, worker = len(streams), int(streams[-1].headers["x-worker"])
    os.kill(worker, signal.SIGKILL)
    await eventually(lambda: not Path(f"/proc/{worker}/fd/0").exists(), TIMEOUT)
    ada.post("/items?title=killed")
    await check("early", "gift", "offline", "killed")
    await eventually(lambda: len(streams) > opened, TIMEOUT)


@pytest.mark.parametrize("count", [100, pytest.param(500, marks=pytest.mark.long)])
async def test_many_streams_on_a_pool_of_5_and_ctrl_c(todo, count):
    async def open_stream(stack):
        reader, writer = await asyncio.open_connection(*url.address)
        stack.callback(writer.close)
        head = f"GET /live HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer {ada.token}\r\n\r\n"
        writer.write(head.encode())
        assert await reader.readline() == b"HTTP/1.1 200 OK\r\n"
        await reader.readuntil(b"event: stream_open")
        return reader

    with serve(todo, 1) as url:
        ada = log_in(url)
        async with asyncio.timeout(TIMEOUT), AsyncExitStack() as stack:
            # All at once, as after a restart.
            readers = await asyncio.gather(*(open_stream(stack) for _ in range(count)))
            assert [ada.post(f"/items?title={n}").status_code for n in range(10)] == [200] * 10
            for reader in readers:
                await reader.readuntil(b"event: item.created")
            url.process.send_signal(signal.SIGINT)
            for reader in readers:
                await reader.readuntil(b"draining")
            # Without the drain, uvicorn would wait for the streams forever.
            assert url.process.wait(TIMEOUT) in (0, -signal.SIGINT)
    assert "Application shutdown complete" in url.output
    assert "Traceback" not in url.output
