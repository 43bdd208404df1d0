"""The example `auth.js`, in a React page whose API is on another origin."""

import asyncio
import itertools
import json
import os
import subprocess
import sys

import httpx
import jwt
import pytest
from fastapi import FastAPI
from playwright.async_api import expect

from tests.support.manual import ROOT
from tests.support.ports import free_port
from tests.support.servers import serve_app, serve_command

pytestmark = [pytest.mark.browser, pytest.mark.server, pytest.mark.slow, pytest.mark.timeout(400)]

TIMEOUT_MS = 90_000
GUNICORN = "gunicorn django.core.wsgi:get_wsgi_application() --workers 2 --bind 127.0.0.1:{port}"
SERVERS = {
    "uvicorn": "uvicorn --factory tidegate.django.asgi:get_asgi_application --port {port}",
    "gunicorn": GUNICORN,
    "gunicorn-push": GUNICORN,
}
COMPONENT = """
import { StrictMode } from "react";
import { createRoot } from "react-dom/client";
import { useFollow } from "tidegate/react";

async function load() {
  const headers = { Authorization: `Bearer ${getToken()}` };
  const response = await fetch(`${API}/api/count`, { headers });
  if (!response.ok) throw new Error(`HTTP ${response.status}`);
  return response.json();
}

function Counts() {
  window.hooks = [
    useFollow(`${API}/api/live`, { getToken, renewToken, load }),
    useFollow(`${API}/api/live/10`, { getToken, renewToken }),
    useFollow(`${API}/api/live/100`, { getToken, renewToken }),
  ];
  return <output>{hooks.map(({ data, error }) => (error ? "error" : data)).join()}</output>;
}
createRoot(document.body).render(<StrictMode><Counts /></StrictMode>);
"""
STORE_TOKENS = "tokens => Object.assign(localStorage, tokens)"


def bundle_page(api):
    recipe = (ROOT / "js/examples/auth.js").read_text(encoding="utf-8")
    command = [
        ROOT / "js/node_modules/.bin/esbuild",
        "--bundle",
        "--loader=jsx",
        "--jsx=automatic",
        "--alias:tidegate/react=./src/react.ts",
        f"--define:import.meta.env.VITE_API_URL={json.dumps(api)}",
    ]
    source = recipe + COMPONENT
    return subprocess.check_output(command, input=source, cwd=ROOT / "js", text=True, timeout=60)


class Api:
    """The server, which keeps its port and its database through a restart."""

    def __init__(self, server, page_origin, folder):
        self._port = free_port()
        self._command = [sys.executable, "-m", *SERVERS[server].format(port=self._port).split()]
        self._env = {
            "DJANGO_SETTINGS_MODULE": "tests.browser.token_api.settings",
            "DATABASE": str(folder / "api.db"),
            "PAGE_ORIGIN": page_origin,
        }
        if server == "gunicorn-push":
            self._env["PUSH"] = "1"
        self.url = f"http://127.0.0.1:{self._port}"
        migrate = [sys.executable, "-m", "django", "migrate", "--verbosity=0"]
        subprocess.run(migrate, env=os.environ | self._env, cwd=ROOT, timeout=120, check=True)

    def serve(self, token_seconds=8):
        env = self._env | {"TOKEN_SECONDS": str(token_seconds)}
        return serve_command(*self._command, port=self._port, env=env)

    def post(self, path, **data):
        response = httpx.post(self.url + path, json=data, timeout=60, trust_env=False)
        return response.raise_for_status()

    def log_in(self):
        self.post("/user/1")
        return self.post("/api/token/", username="ada", password="password").json()


@pytest.fixture
def page_origin():
    with serve_app(FastAPI()) as url:
        yield url


class Counts:
    """The page, with the responses to its renewals."""

    def __init__(self, page, api):
        self._page = page
        self._api = api
        self._script = bundle_page(api.url)
        self._groups = 0
        self.renewals = []
        self._latest_statuses = {}  # by path
        page.on("response", self._note_response)

    def _note_response(self, response):
        self._latest_statuses[httpx.URL(response.url).path] = response.status
        if is_renewal(response):
            self.renewals.append(response)

    async def open(self, origin):
        """Log in, and return the first tokens."""
        await self._page.goto(f"{origin}/openapi.json")
        tokens = self._api.log_in()
        await self._page.evaluate(STORE_TOKENS, tokens)
        await self._page.add_script_tag(content=self._script)
        await self.shows("0,0,0")
        return tokens

    async def shows(self, text):
        await expect(self._page.locator("output")).to_have_text(text, timeout=TIMEOUT_MS)

    async def check_live(self):
        self._api.post("/groups")
        self._groups += 1
        await self.shows(f"{self._groups},{10 * self._groups},{100 * self._groups}")

    async def await_renewal(self):
        await self._page.wait_for_event("response", is_renewal, timeout=TIMEOUT_MS)

    async def lock_account(self):
        """Have the three streams refused together.

        Their reconnects can be 4 s apart, but the recipe shares a renewal for only 3 s.
        """
        held_paths, all_held, is_locked = set(), asyncio.Event(), asyncio.Event()

        async def hold(route):
            path = httpx.URL(route.request.url).path
            # A stream that was just refused must open first, or it would not renew again.
            if self._latest_statuses[path] == 200:
                held_paths.add(path)
                if len(held_paths) == 3:
                    all_held.set()
                await is_locked.wait()
            await route.continue_()

        await self._page.route("**/api/live**", hold)
        try:
            await asyncio.wait_for(all_held.wait(), TIMEOUT_MS / 1000)
            await asyncio.sleep(3.5)  # until the latest renewal is no longer shared
            self.renewals.clear()
            self._api.post("/user/0")
        finally:
            is_locked.set()

    async def check_one_renewal_per_expiry(self, first):
        issued = [first, *[await response.json() for response in self.renewals]]
        options = {"verify_signature": False}
        claims = [jwt.decode(tokens["access"], options=options) for tokens in issued]
        assert all(new["iat"] >= old["exp"] for old, new in itertools.pairwise(claims))


def is_renewal(response):
    return response.url.endswith("/token/refresh/") and response.request.method == "POST"


async def test_three_hooks_share_a_renewal(page, page_origin, tmp_path):
    api = Api("uvicorn", page_origin, tmp_path)
    counts = Counts(page, api)
    with api.serve():
        first = await counts.open(page_origin)
        await counts.await_renewal()
        await counts.check_live()
        await counts.check_one_renewal_per_expiry(first)


async def test_a_renewal_outlasts_a_deployment(page, page_origin, tmp_path):
    api = Api("uvicorn", page_origin, tmp_path)
    counts = Counts(page, api)
    # The route that was added last is used first.
    await page.route("**/token/refresh/", lambda route: route.fulfill(status=502), times=1)
    await page.route("**/token/refresh/", lambda route: route.abort(), times=1)
    with api.serve():
        await counts.open(page_origin)
        for _ in range(2):
            await counts.await_renewal()
        await counts.check_live()
        assert [response.status for response in counts.renewals[:2]] == [502, 200]


@pytest.mark.long
@pytest.mark.parametrize("server", SERVERS)
async def test_expiries_a_restart_and_a_locked_account(page, page_origin, tmp_path, server):
    api = Api(server, page_origin, tmp_path)
    counts = Counts(page, api)
    with api.serve():
        first = await counts.open(page_origin)
        for _ in range(2):
            await counts.await_renewal()
            await counts.check_live()
    # The client renews only once until a stream opens, so the new token must outlast the start
    # of the workers on a busy machine.
    with api.serve(token_seconds=40):
        await counts.check_live()
        await counts.check_one_renewal_per_expiry(first)

        await counts.await_renewal()
        await counts.lock_account()
        await counts.shows("error,error,error")
        # The followers close after a minute of refusals, and reopen after the next login.
        are_closed = "hooks.every(({ status }) => status === 'closed')"
        await page.wait_for_function(are_closed, timeout=2 * TIMEOUT_MS)
        assert await page.evaluate("hooks[1].sync()") is False
        assert [response.status for response in counts.renewals].count(401) == 1

        await page.evaluate(STORE_TOKENS, api.log_in())
        assert await page.evaluate("Promise.all(hooks.map(({ sync }) => sync()))") == [True] * 3
        await counts.check_live()
