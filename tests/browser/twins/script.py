"""The scripted steps of two users. Ada has tabs open in Chromium, and Bob is an HTTP client.

A step records what it sees and asserts nothing, so that one run shows every difference.
"""

import asyncio
import os
import shutil
import sqlite3
import time
from contextlib import closing, suppress
from pathlib import Path

import httpx
from playwright.async_api import Error as BrowserError

from tests.browser.twins.running import has_exited

TIMEOUT = 40
QUIET_SECONDS = 2.5
"""A visit refreshes if its channels had an event within about a second before it."""
IDLE_SECONDS = 4.5
"""Two polls."""
LOOP_WARNING = "WARNING tidegate.live A refresh of /popular published"
REFUSAL_WARNING = "WARNING django.request Forbidden"
"""A tab learns of a logout from a refusal."""


async def wait_for(condition):
    """Return whether an async or plain function's result became true in time."""
    deadline = time.monotonic() + TIMEOUT
    while time.monotonic() < deadline:
        result = condition()
        if await result if asyncio.iscoroutine(result) else result:
            return True
        await asyncio.sleep(0.05)
    return False


class Script:
    """Plays the steps on one site.

    Attributes:
        seen: what must be equal on both sites.
        measured: what may differ, within limits.
        inventory: the state of the server process, and the site's files.
    """

    def __init__(self, site, context, client):
        self.seen, self.measured, self.inventory = {}, {}, {}
        self._site, self._context, self._client = site, context, client
        self._url = str(site.server)
        self._background = []  # the responses to requests that Ada did not make
        self._background_cookies = set()  # the paths of those, with each cookie that they set
        context.on("response", self._note_response)

    async def play(self):
        await self.log_in()
        await self.write_as_another_user()
        await self.open_a_page_that_counts_hits()
        await self.keep_a_message()
        await self.count_the_hits()
        await self.visit_and_stay_idle()
        await self.list_what_is_installed()
        await self.read_during_an_export()
        await self.log_out_during_a_refresh()
        await self.stop_with_an_open_tab()
        log = self._site.read_log()
        others = ("DEBUG", "INFO", LOOP_WARNING, REFUSAL_WARNING)
        self.seen["warnings"] = [line for line in log if not line.startswith(others)]
        self.seen["tracebacks of the server"] = self._site.server.output.count("Traceback")

    # -- steps ---------------------------------------------------------------------------

    async def log_in(self):
        await self._post_as_ada("/login", user="ada")
        self._tab = await self._context.new_page()
        await self._visit(self._tab, "/")

    async def write_as_another_user(self):
        session = await self._read_session()
        await self._send_as_bob("GET", "/", "anonymous")
        await self._send_as_bob("POST", "/login", user="bob")
        await self._send_as_bob("GET", "/missing")
        await self._send_as_bob("POST", "/notes", "committed", text="first")
        await self._send_as_bob("POST", "/notes", "rolled back", text="invalid")
        await self._send_as_bob("POST", "/unwatched")
        await self._expect_notes("first")
        self.seen["refreshes renewed the session"] = await self._read_session() != session

    async def open_a_page_that_counts_hits(self):
        self._popular_tab = await self._context.new_page()
        self._popular_since = time.monotonic()
        await self._visit(self._popular_tab, "/popular")

    async def keep_a_message(self):
        """Leave a message in Ada's session. It is for her next visit, and not for the refresh."""
        await self._post_as_ada("/notes", text="second")
        await self._expect_notes("first", "second")

    async def count_the_hits(self):
        def count_warnings():
            return sum(line.startswith(LOOP_WARNING) for line in self._site.read_log())

        if self._site.is_live:
            await wait_for(count_warnings)
        await self._popular_tab.close()  # its loop slows down, but never ends
        self.measured["seconds of hits"] = time.monotonic() - self._popular_since
        await asyncio.sleep(QUIET_SECONDS)
        self.measured["loop warnings"] = count_warnings()

    async def visit_and_stay_idle(self):
        site = self._site
        renders, logged = site.count("render"), len(site.read_log())
        await self._visit(self._tab, "/")
        self.seen["messages"] = await self._tab.locator("output").all_text_contents()
        session, tables, file = await self._read_session(), site.read_tables(), self._stat_file()
        await asyncio.sleep(IDLE_SECONDS)
        self.seen["idle: the database's file changed"] = self._stat_file() != file
        self.seen["idle: notes in a copy of that file"] = self._count_notes_in_copy()
        self.seen["idle: the session was renewed"] = await self._read_session() != session
        self.seen["idle: tables that changed"] = [
            name for name, rows in site.read_tables().items() if rows != tables[name]
        ]
        self.seen["idle: renders of one visit"] = site.count("render") - renders
        self.measured["idle log"] = site.read_log()[logged:]
        self.measured["hits"] = site.count("hit")

    async def list_what_is_installed(self):
        self.inventory = (await self._client.get("/inventory")).json()
        for path in self._site.folder.rglob("*"):
            if path.name not in ("app.db-wal", "app.db-shm"):  # any request creates these briefly
                self.inventory[path.name.replace("app.db", "NAME")] = "a file"
        if not self._site.file:
            self.measured["connections"] = self._site.count(
                "pg_stat_activity WHERE datname = current_database() "
                "AND starts_with(application_name, 'tidegate')"
            )

    async def read_during_an_export(self):
        """Run it only while no tab refreshes, because these pages write.

        Without WAL, the export's open transaction keeps any writer from committing.
        """
        with self._site.hold("slow") as is_waiting:
            export = asyncio.create_task(self._send_as_bob("GET", "/export?name=slow"))
            self.seen["the export has started"] = await wait_for(is_waiting)
            await self._send_as_bob("GET", "/export?name=quick")
        await export

    async def log_out_during_a_refresh(self):
        with self._site.hold("refresh") as is_waiting:
            await self._send_as_bob("POST", "/notes", "before the logout", text="third")
            if self._site.is_live:
                assert await wait_for(is_waiting), "the tab did not refresh"
            await self._post_as_ada("/logout")
        await self._expect_notes("first", "second", "third", or_none=True)
        self.seen["cookies after the logout"] = sorted(await self._read_cookies())
        self.seen["status after the logout"] = (await self._tab.goto(self._url)).status
        self.seen["cookies that background requests set"] = sorted(self._background_cookies)

    async def stop_with_an_open_tab(self):
        site = self._site
        await self._post_as_ada("/login", user="ada")
        await self._visit(self._tab, "/")
        pid = int((await self._client.get("/pid")).text)
        if site.setup.stop == "signal":
            site.server.process.terminate()
        else:
            with suppress(httpx.TransportError):  # it has stopped listening
                while (await self._client.get("/pid", timeout=2)).text == str(pid):
                    pass
        started = time.monotonic()
        self.seen["the process exited"] = await wait_for(lambda: has_exited(pid))
        self.measured["seconds to exit"] = time.monotonic() - started
        if site.setup.stop == "signal" or site.setup.server == "uvicorn":
            await wait_for(lambda: site.server.process.poll() is not None)
        self.seen["exit code"] = site.server.process.poll()

        tables = site.read_tables()
        del tables["hit"], tables["render"]  # refreshes add rows
        self.seen["notes"] = tables.pop("note")
        self.seen["visits"] = site.count("render WHERE NOT is_refresh")
        tables.pop("django_migrations", None)  # these three also list Tidegate's app
        tables.pop("django_content_type", None)
        tables.pop("auth_permission", None)
        self.seen["rows of the other tables"] = {name: len(rows) for name, rows in tables.items()}

    # -- actions and readings ------------------------------------------------------------

    async def _note_response(self, response):
        if response.request.is_navigation_request():
            return
        self._background.append(response)
        with suppress(BrowserError):  # its tab has closed
            for header in await response.header_values("set-cookie"):
                name = header.partition("=")[0]
                self._background_cookies.add((httpx.URL(response.url).path, name))

    async def _visit(self, tab, path):
        """Open a page, and wait for its stream or its first poll."""
        known = len(self._background)
        response = await tab.goto(self._url + path)
        self.seen.setdefault("statuses of Ada's visits", []).append(response.status)

        def is_connected():
            return any(
                response.headers.get("content-type", "").startswith("text/event-stream")
                and response.frame.page is tab
                for response in self._background[known:]
            )

        if self._site.is_live:
            assert await wait_for(is_connected), f"{path} did not connect"

    async def _expect_notes(self, *notes, or_none=False):
        async def has_caught_up():
            shown = await self._tab.locator("li").all_text_contents()
            return shown == list(notes) or (or_none and not shown)

        if self._site.is_live:
            assert await wait_for(has_caught_up), f"the tab does not show {notes}"

    async def _post_as_ada(self, path, **form):
        token = (await self._read_cookies()).get("csrftoken", {}).get("value", "")
        response = await self._context.request.post(
            self._url + path,
            form=form,
            headers={"X-CSRFToken": token, "Connection": "close"},
            max_redirects=0,
        )
        self.seen.setdefault("statuses of Ada's posts", []).append(response.status)

    async def _send_as_bob(self, method, path, label="", **form):
        headers = {"X-CSRFToken": self._client.cookies.get("csrftoken", "")}
        response = await self._client.request(method, path, data=form or None, headers=headers)
        varying = ("date", "set-cookie")
        self.seen[f"{method} {path} {label}".strip()] = {
            "status": response.status_code,
            "body": response.text,
            "cookies": sorted(response.cookies),
            "headers": {
                key: value for key, value in response.headers.items() if key not in varying
            },
        }

    async def _read_cookies(self):
        return {cookie["name"]: cookie for cookie in await self._context.cookies()}

    async def _read_session(self):
        """Return Ada's cookies and her stored session, which include their expiry."""
        cookies = await self._read_cookies()
        if self._site.setup.sessions != "db":
            return cookies
        key = cookies["sessionid"]["value"]
        return cookies, self._site.query(
            f"SELECT * FROM django_session WHERE session_key = '{key}'"
        )

    def _stat_file(self):
        if not self._site.file:
            return None
        paths = self._site.file, Path(f"{self._site.file}-wal")
        return [(stat.st_mtime_ns, stat.st_size) for stat in map(stat_written_file, paths) if stat]

    def _count_notes_in_copy(self):
        """Copy only the main file, as `cp` would. SQLAlchemy's pool keeps its own WAL open."""
        site = self._site
        if not site.file or (site.setup.database == "wal" and site.setup.framework != "django"):
            return None
        copy = shutil.copy(site.file, f"{site.folder}-copy.db")
        with closing(sqlite3.connect(copy)) as connection:
            return connection.execute("SELECT count(*) FROM note").fetchone()[0]


def stat_written_file(path):
    """Return ``None`` for a missing file, and for the empty WAL that any reader creates."""
    with suppress(FileNotFoundError):
        if (stat := os.stat(path)).st_size:  # noqa: PTH116
            return stat
    return None
