"""Whatever two users do, no heuristic of Tidegate's silently stops an update.

Once the site is quiet, each block equals a fresh render. The only exceptions are those that the
test has caused: a draft, a rejected form, an open editor, or a block whose template has changed.
The user's text then stays, and the page says that it is stale.
"""

import asyncio
import itertools
import random
import sys
import time
from contextlib import ExitStack, chdir
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import parse_qs

import httpx
import pytest
from playwright.async_api import Error as BrowserError

from tests.support.ports import free_port
from tests.support.servers import serve_command

pytestmark = [pytest.mark.browser, pytest.mark.server, pytest.mark.timeout(600)]

BLOCKS = ["summary", "forms", "table", "results"]
EDITABLE = [1, 2, 3]  # tickets that are never deleted
FINISHABLE = 6  # a ticket that users take off the list of forms
COLOURS = ["red", "green", "blue"]
QUIET_SECONDS = 60
"""Longer than the pause after a few writes in middleware."""

RECORD = """
settled = 0;
// A refresh can remove an element before it settles. That event does not reach the document.
document.addEventListener("htmx:afterSwap", ({ target }) => {
  target.addEventListener("htmx:afterSettle", () => settled++, { once: true });
});
// Input that arrives after a reload has started cannot prevent it.
let isLeaving = false;
addEventListener("beforeunload", () => { isLeaving = true; });
addEventListener("input", () => { if (!isLeaving) sessionStorage.hadInput = "yes"; }, true);
reloadedAfterInput = sessionStorage.hadInput === "yes";
"""
READ = """(html) => {
  const describe = (element) => ({
    text: element.textContent.replace(/\\s+/g, " ").trim(),
    value: element.querySelector("input")?.value,
    action: element.querySelector("button")?.getAttribute("hx-post"),
    isStale: element.hasAttribute("data-tidegate-stale"),
  });
  const read = (root) => ({
    versions: { ...root.body.dataset },
    blocks: Object.fromEntries([...root.querySelectorAll("section")].map((block) => [
      block.id,
      [...block.querySelectorAll(":scope > p, h2, form, li, tr")]
        .map((row) => [row.id, describe(row)]),
    ])),
  });
  return {
    shown: read(document),
    fresh: read(new DOMParser().parseFromString(html, "text/html")),
    isOutdated: document.documentElement.hasAttribute("data-tidegate-outdated"),
    isLoaded: document.readyState === "complete",
    reloadedAfterInput,
  };
}"""


@dataclass
class Edit:
    """The test's record of a form that a user has edited."""

    value: str
    is_saved: bool = False
    is_rejected: bool = False
    is_overwritten: bool = False  # somebody else has changed the title since


@dataclass
class Editor:
    """A row of the table that a user has swapped for its editor."""

    key: int
    value: str
    is_outdated: bool = False  # somebody has changed the ticket's state since


class User:
    def __init__(self, name, page, server):
        self.name = name
        self.page = page
        self.server = server
        self.edits = {}  # by the form's id
        self.editors = {}  # by the row's id
        self.search = ""
        self.stream_url = None
        page.on("request", self.note_stream)

    def note_stream(self, request):
        if "/live" in request.url and ".js" not in request.url:
            self.stream_url = request.url

    async def visit(self):
        if self.page.url != "about:blank":
            await self.page.evaluate("sessionStorage.clear()")
        await self.page.goto(self.server)
        await self.page.wait_for_selector("html[data-tidegate-status=live]")
        self.edits.clear()
        self.editors.clear()
        self.search = ""

    async def wait_for_swap(self, action):
        count = await self.page.evaluate("settled")
        await action
        await self.page.wait_for_function("count => settled > count", arg=count)

    async def find_problems(self, client):
        fresh_html = (await client.get("/", params={"q": self.search})).raise_for_status().text
        try:
            state = await self.page.evaluate(READ, fresh_html)
        except BrowserError as error:
            return [f"it cannot be read, as during a reload: {error}"]
        if not state["isLoaded"]:
            return ["it is loading"]
        assert not state["reloadedAfterInput"], f"{self.name}'s page reloaded after input"
        shown = state["shown"]
        fresh = state["fresh"]
        problems = []
        if (shown["versions"] != fresh["versions"]) != state["isOutdated"]:
            problems.append(f"outdated is {state['isOutdated']} with {shown['versions']}")
        for block in BLOCKS:
            problems += self.find_lost_text(dict(shown["blocks"][block]))
            if shown["versions"][block] == fresh["versions"][block]:
                problems += self.compare_rows(shown["blocks"][block], fresh["blocks"][block])
        return problems

    def find_lost_text(self, rows):
        for row, editor in self.editors.items():
            expected = (editor.value, f"/table/rename/{editor.key}")
            if row in rows and (rows[row]["value"], rows[row]["action"]) != expected:
                yield f"{row} is no longer {editor}: {rows[row]}"
        for form, edit in self.edits.items():
            if form not in rows or edit.is_saved:
                continue
            if rows[form]["value"] != edit.value:
                yield f"{form} has lost {edit}: {rows[form]}"
            if edit.is_rejected and "Choose another title" not in rows[form]["text"]:
                yield f"{form} has lost its message: {rows[form]}"

    def compare_rows(self, shown, fresh):
        if [key for key, _ in shown] != [key for key, _ in fresh]:
            yield f"it has the rows {shown} instead of {fresh}"
            return
        for (key, row), (_, fresh_row) in zip(shown, fresh, strict=True):
            edit = self.edits.get(key)
            if row == fresh_row:
                continue
            if editor := self.editors.get(key):
                if editor.is_outdated and not row["isStale"]:
                    yield f"{key} is {editor}, and not marked as stale"
                continue
            # A save that was overwritten before any refresh cannot be told from a rejection.
            if edit is None or (edit.is_saved and not edit.is_overwritten):
                yield f"{key} is {row} instead of {fresh_row}"
            elif edit.is_overwritten and not row["isStale"]:
                yield f"{key} is {row} after {edit}, and not marked as stale"

    def forget_saves(self):
        """Call this when the page is up to date. It has then seen that its saves succeeded."""
        for form, edit in list(self.edits.items()):
            if edit.is_saved and not edit.is_overwritten:
                del self.edits[form]


class Scenario:
    """Each action takes the user who performs it."""

    def __init__(self, seed, users, client):
        self.chance = random.Random(seed)
        self.users = users
        self.client = client
        self.serials = itertools.count(1)
        self.titles = {}  # as stored, by the ticket's id
        self.history = []

    async def run(self, rounds):
        for key in EDITABLE:
            await self.write(key, title=self.invent_title(), state="new")
        for user in self.users:
            await user.visit()
        for _ in range(rounds):
            actions = [
                *[self.type_draft, self.clear_field, self.cancel, self.chat, self.search] * 2,
                *[self.save, self.write_title, self.write_state] * 3,
                *[self.save_invalid, self.save_taken, self.save_as_shown, self.add_or_delete],
                *[self.add_row, self.open_editor, self.close_editor] * 2,
                *[self.finish, self.write_in_middleware, self.deploy, self.visit],
            ]
            self.chance.shuffle(actions)
            for action in actions:
                user = self.chance.choice(self.users)
                self.history.append(f"{user.name}: {action.__name__}")
                await action(user)
                if self.chance.random() < 0.2:
                    await self.check()
            await self.check()
            for key in EDITABLE:  # shows whether a form that looks right has stopped
                await self.write(key, state=f"state {next(self.serials)}")
            await self.check()

    async def check(self):
        self.history.append("check")
        deadline = time.monotonic() + QUIET_SECONDS
        while problems := await self.find_problems():
            assert time.monotonic() < deadline, "\n".join([*problems, "After:", *self.history])
            await asyncio.sleep(0.2)
        for user in self.users:
            user.forget_saves()

    async def find_problems(self):
        return [
            f"{user.name}'s page: {problem}"
            for user in self.users
            for problem in await user.find_problems(self.client)
        ]

    def invent_title(self):
        return f"{self.chance.choice(COLOURS)} {next(self.serials)}"

    def choose_ticket(self):
        key = self.chance.choice(EDITABLE)
        self.history[-1] += f" {key}"
        return key

    async def control(self, path, **values):
        (await self.client.post(f"/control/{path}", data=values)).raise_for_status()

    async def write(self, key, **values):
        await self.control(f"write/{key}", **values)
        if "title" in values:
            self.note_title(key, values["title"])
        for user in self.users:
            if "state" in values and (editor := user.editors.get(f"row-{key}")):
                editor.is_outdated = True

    def note_title(self, key, title):
        if self.titles.get(key) == title:
            return
        self.titles[key] = title
        for user in self.users:
            if edit := user.edits.get(f"ticket-{key}"):
                edit.is_overwritten = edit.value != title

    async def fill(self, user, key, text):
        form = f"ticket-{key}"
        await user.page.fill(f"#{form} input", text)
        earlier = user.edits.get(form)
        user.edits[form] = Edit(text, is_rejected=earlier is not None and earlier.is_rejected)

    async def submit(self, user, key):
        # As the manual says, a refusal without error markup looks like a save if somebody else
        # changes the same field between the refreshes before and after it.
        typed = await user.page.input_value(f"#ticket-{key} input")
        is_unmarked = not typed or typed.startswith("taken")
        if is_unmarked:
            await self.wait_for_refreshes()
        async with user.page.expect_response(f"**/save/{key}") as saving:
            await user.wait_for_swap(user.page.click(f"#ticket-{key} >> text=Save"))
        response = await saving.value
        (title,) = parse_qs(response.request.post_data, keep_blank_values=True)["title"]
        is_rejected = not title or title.startswith(("invalid", "taken"))
        if not is_rejected:
            self.note_title(key, title)
        user.edits[f"ticket-{key}"] = Edit(title, is_saved=not is_rejected, is_rejected=is_rejected)
        if is_unmarked:
            await self.wait_for_refreshes()

    async def wait_for_refreshes(self):
        await self.write(1, state=f"state {next(self.serials)}")
        await self.check()

    async def type_draft(self, user):
        await self.fill(user, self.choose_ticket(), self.invent_title())

    async def clear_field(self, user):
        await self.fill(user, self.choose_ticket(), "")

    async def cancel(self, user):
        form = self.chance.choice([*user.edits] or ["ticket-1"])
        self.history[-1] += f" {form}"
        await user.page.click(f"#{form} >> text=Cancel")
        user.edits.pop(form, None)

    async def chat(self, user):
        await user.page.fill("#chat", "hello")
        await user.page.fill("#chat", "")

    async def search(self, user):
        user.search = self.chance.choice([text for text in ["", *COLOURS] if text != user.search])
        self.history[-1] += f" {user.search!r}"
        await user.wait_for_swap(user.page.fill("#search", user.search))

    async def save(self, user, title=None):
        key = self.choose_ticket()
        await self.fill(user, key, title or self.invent_title())
        await self.submit(user, key)

    async def save_invalid(self, user):
        await self.save(user, f"invalid {next(self.serials)}")

    async def save_taken(self, user):
        await self.save(user, f"taken {next(self.serials)}")

    async def save_as_shown(self, user):
        await self.chat(user)  # or the page might reload during the save
        await self.submit(user, self.choose_ticket())

    async def finish(self, user):
        """The user saves a form whose row then leaves the list."""
        await self.write(FINISHABLE, title=self.invent_title(), state="new")
        await self.check()
        form = f"ticket-{FINISHABLE}"
        if await user.page.locator(f"#{form}").count():  # or a deploy has stopped the block
            await self.fill(user, FINISHABLE, f"done {next(self.serials)}")
            await self.submit(user, FINISHABLE)
            del user.edits[form]
            await self.check()

    async def add_row(self, user):
        await user.page.fill("#add input", self.invent_title())
        await user.wait_for_swap(user.page.click("#add button"))

    async def open_editor(self, user):
        key = self.choose_ticket()
        row = f"row-{key}"
        await self.chat(user)  # or the page might reload during the swap
        if row not in user.editors:
            await user.wait_for_swap(user.page.click(f"#{row} >> text=Edit"))
        editor = user.editors.setdefault(row, Editor(key, ""))
        editor.value = self.invent_title()
        await user.page.fill(f"#{row} input", editor.value)

    async def close_editor(self, user):
        if not user.editors:
            await self.open_editor(user)
        row = self.chance.choice([*user.editors])
        button = self.chance.choice(["Save", "Cancel"])
        self.history[-1] += f" {row} {button}"
        await user.wait_for_swap(user.page.click(f"#{row} >> text={button}"))
        editor = user.editors.pop(row)
        if button == "Save":
            self.note_title(editor.key, editor.value)

    async def write_title(self, _user):
        await self.write(self.choose_ticket(), title=self.invent_title())

    async def write_state(self, _user):
        await self.write(self.choose_ticket(), state=f"state {next(self.serials)}")

    async def add_or_delete(self, _user):
        key = self.chance.choice([4, 5])
        if self.titles.pop(key, None):
            await self.control(f"delete/{key}")
        else:
            await self.write(key, title=self.invent_title(), state="new")

    async def write_in_middleware(self, user):
        """The write happens in a poll or at the opening of a stream, and nothing follows it."""
        await self.check()
        await self.control(f"due/{self.choose_ticket()}", state=f"expired {next(self.serials)}")
        headers = {"Accept": "text/event-stream"}
        async with self.client.stream("GET", user.stream_url, headers=headers) as response:
            assert response.status_code == 200
        await self.check()

    async def deploy(self, _user):
        part = self.chance.choice(["assets", *BLOCKS])
        self.history[-1] += f" {part}"
        await self.control(f"deploy/{part}")
        await self.wait_for_refreshes()  # so that no user acts during a reload

    async def visit(self, user):
        await user.visit()


@pytest.fixture
def server(request, tmp_path):
    port = free_port()
    script = str(Path(__file__).with_name("desk_site.py"))
    with ExitStack() as stack:
        with chdir(tmp_path):
            serving = serve_command(sys.executable, script, request.param, str(port), port=port)
            served = stack.enter_context(serving)
        yield served


@pytest.fixture
async def users(browser, server):
    """Ann's searches go into her address, and Bob's do not."""
    contexts = []
    users = []
    for name, pushes in ("Ann", "true"), ("Bob", "false"):
        context = await browser.new_context(reduced_motion="reduce")
        contexts.append(context)
        context.set_default_timeout(60_000)
        await context.add_cookies([{"name": "pushes", "value": pushes, "url": str(server)}])
        await context.add_init_script(f"if (location.protocol === 'http:') {{ {RECORD} }}")
        users.append(User(name, await context.new_page(), str(server)))
    yield users
    for context in contexts:
        await context.close()


@pytest.mark.parametrize(
    ("server", "seed", "rounds"),
    [
        ("django", 0, 1),
        *[
            pytest.param(framework, seed, 3, marks=pytest.mark.long)
            for framework in ("django", "flask")
            for seed in range(1, 6)
        ],
    ],
    indirect=["server"],
)
async def test_each_block_ends_equal_to_a_fresh_render(server, users, seed, rounds):
    async with httpx.AsyncClient(base_url=server, timeout=60) as client:
        await Scenario(seed, users, client).run(rounds)
