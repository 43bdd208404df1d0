"""The examples of `follow` in js/examples, and the state of `useFollow`, in Chromium."""

import re
import subprocess

import pytest
from playwright.async_api import expect

from tests.browser.todo_site import serve_todos
from tests.support.manual import ROOT
from tests.support.servers import eventually

pytestmark = [pytest.mark.browser, pytest.mark.server, pytest.mark.slow, pytest.mark.timeout(300)]

TIMEOUT_MS = 60_000
RENDER = """
import { StrictMode, useEffect, useTransition } from "react";
import { createRoot } from "react-dom/client";
createRoot(document.querySelector("main")).render(<StrictMode><Todos /><Probe /></StrictMode>);

// All pending actions end together, so an empty one shows when React drops the optimistic value.
function Probe() {
  const [isPending, start] = useTransition();
  useEffect(() => {
    Object.assign(window, { isPending, joinActions: () => start(async () => {}) });
    window.wasPending ||= isPending;
  });
}
"""
# Returns whether React has shown the old value again.
CLICK = """async () => {
  const box = document.querySelector("input");
  const wanted = !box.checked;
  const shown = [];
  const { get, set } = Object.getOwnPropertyDescriptor(box, "checked");
  Object.defineProperty(box, "checked", {
    configurable: true,
    get,
    set(value) {
      set.call(box, value);
      setTimeout(() => shown.push(box.checked));
    },
  });
  const tick = () => new Promise((resolve) => setTimeout(resolve, 10));
  window.wasPending = false;
  box.click();
  joinActions();
  while (!wasPending || isPending) await tick();
  await tick();
  Object.defineProperty(box, "checked", { configurable: true, get, set });
  return [...shown, box.checked].includes(!wanted);
}"""
HOOK = """
import { useState } from "react";
import { useFollow } from "tidegate/react";
window.renders = [];
function Todos() {
  const [{ url, ...options }, setOptions] = useState({ url: null });
  const { data, error, status, sync } = useFollow(url, options);
  Object.assign(window, { setOptions, sync });
  if (renders.at(-1) !== data?.length) renders.push(data?.length);
  return <output>{`${data?.length} ${error?.code} ${status}`}</output>;
}
"""


def read_example(name):
    return (ROOT / "js/examples" / name).read_text(encoding="utf-8")


def bundle(source):
    options = "--loader=jsx", "--jsx=automatic", "--alias:tidegate/react=./src/react.ts"
    command = [ROOT / "js/node_modules/.bin/esbuild", "--bundle", *options]
    return subprocess.check_output(command, input=source, cwd=ROOT / "js", text=True, timeout=60)


async def render(page, url, source):
    await page.goto(url)
    await page.add_script_tag(content=bundle(source))


async def count_flips(page, url, example, clicks):
    await render(page, url, example + RENDER)
    await expect(page.locator("input")).to_have_count(3, timeout=TIMEOUT_MS)
    return sum([await page.evaluate(CLICK) for _ in range(clicks)])


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with serve_todos("uvicorn", tmp_path_factory.mktemp("todos")) as url:
        yield url


@pytest.mark.parametrize("clicks", [6, pytest.param(30, marks=pytest.mark.long)])
@pytest.mark.parametrize("server", ["uvicorn", "gunicorn", "gunicorn-push"])
async def test_an_optimistic_checkbox_never_flips_back(page, tmp_path, server, clicks):
    example = read_example("optimistic-todos.jsx")
    with serve_todos(server, tmp_path) as url:
        assert await count_flips(page, url, example, clicks) == 0
        await expect(page.get_by_role("alert")).to_be_empty()
        if server == "gunicorn":  # the next poll comes long after the write's response
            assert await count_flips(page, url, example.replace("await sync()", ""), 3) > 0


async def test_a_rejected_write_is_undone_and_reported(page, site):
    await page.route(re.compile(r"/todos/\d+$"), lambda route: route.fulfill(status=403))
    assert await count_flips(page, site, read_example("optimistic-todos.jsx"), 1) == 1
    await expect(page.get_by_role("alert")).to_have_text("The change was not saved.")


async def test_every_row_of_a_longer_list_stays_live(page, site):
    async def shows(titles):
        await expect(page.locator("li")).to_have_text(titles, timeout=TIMEOUT_MS)

    titles = [f"Todo {number}" for number in range(1, 51)]
    await page.goto(site)
    await page.add_script_tag(content=read_example("load-more.js"), type="module")
    await shows(titles[:20])
    await page.click("button")
    await shows(titles[:40])
    titles[29] = "<b>Renamed</b>"
    await page.request.patch(f"{site}/todos/30", data={"title": titles[29]})
    titles.insert(0, "New")
    await page.request.patch(f"{site}/todos/0", data={"title": "New", "done": False})
    await shows(titles[:40])
    await page.click("button")
    await shows(titles)
    await expect(page.locator("button")).to_be_hidden()


async def set_options(page, options, expected):
    await page.wait_for_selector("output")
    await page.evaluate("(options) => setOptions(options)", options)
    await expect(page.locator("output")).to_have_text(expected, timeout=TIMEOUT_MS)


async def test_previous_data_is_kept_only_for_the_same_credentials(page, site):
    await render(page, site, HOOK + RENDER)
    keep = {"keepPreviousData": True}
    await set_options(page, {"url": "/first/1"}, "1 undefined open")
    await set_options(page, {"url": "/first/2"}, "2 undefined open")
    await set_options(page, {"url": "/first/3", **keep}, "3 undefined open")
    await set_options(page, {"url": "/first/4", "token": "bob", **keep}, "4 undefined open")
    await set_options(page, {"url": None, "token": "bob", **keep}, "undefined undefined idle")
    assert await page.evaluate("renders") == [1, None, 2, 3, None, 4, None]
    assert await page.evaluate("sync()") is False


async def test_a_reconnect_clears_only_an_error_of_the_connection(page, site):
    output = page.locator("output")
    await render(page, site, HOOK + RENDER)
    await page.wait_for_selector("output")
    # After the first load, none finishes, so only a reconnect can clear an error.
    start = """(fails) => {
      let loads = 0;
      const first = () => (fails ? Promise.reject("down") : []);
      const load = () => (loads++ ? new Promise(() => {}) : first());
      setOptions({ url: `/live?${fails}`, load });
    }"""
    held = []
    is_holding = False

    async def hold(route):
        if is_holding:
            held.append(route)
        else:
            await route.continue_()

    # `unroute` would leave the handler of a held retry waiting forever.
    await page.route("**/live?*", hold)
    for fails, expected in (False, "0 undefined open"), (True, "undefined load_failed open"):
        is_holding = True
        await page.evaluate(start, fails)
        await expect(output).to_have_text(expected.replace("open", "connecting"))
        await eventually(lambda: held)
        await held.pop().fulfill(status=503, headers={"Retry-After": "0"})
        await expect(output).to_contain_text("http_error reconnecting")
        is_holding = False
        while held:
            await held.pop().continue_()
        await expect(output).to_have_text(expected, timeout=TIMEOUT_MS)
