"""`useFollow` in Chromium."""

import json
import subprocess

import pytest
from playwright.async_api import expect

from tests.browser.connections import site  # noqa: F401
from tests.support.manual import ROOT

pytestmark = [pytest.mark.browser, pytest.mark.server, pytest.mark.slow]

COMPONENT = """
import { createElement, StrictMode, useState } from "react";
import { createRoot } from "react-dom/client";
import { useFollow } from "./src/react.ts";

function Numbers() {
  const [label, setLabel] = useState("first");
  const [events, setEvents] = useState(0);
  const load = async () => `${label} [${await (await fetch("/numbers")).json()}]`;
  const onEvent = () => setEvents((count) => count + 1);
  const { data, refresh } = useFollow("/live", { load, onEvent, minInterval: 3600000 }, [label]);
  Object.assign(window, { setLabel, refresh });
  return createElement("output", null, `${data} after ${events}`);
}
createRoot(document.body).render(createElement(StrictMode, null, createElement(Numbers)));
"""
ERROR_COMPONENT = """
import { createElement } from "react";
import { createRoot } from "react-dom/client";
import { useFollow } from "./src/react.ts";

function ErrorCode() {
  const { error, refresh } = useFollow("/refused", { token: "token" });
  window.refresh = refresh;
  return createElement("output", null, error?.code);
}
createRoot(document.body).render(createElement(ErrorCode));
"""
RENEWING_COMPONENT = """
import { createElement, useState } from "react";
import { createRoot } from "react-dom/client";
import { useFollow } from "./src/react.ts";

function Renewals() {
  const [token, setToken] = useState(1);
  const renewToken = () => setToken(token + 1);
  const onError = ({ code }) => (window.denial ??= `${code} ${token}`);
  useFollow("/refused", { token: `${token}`, renewToken, onError, load: () => 0 });
  return createElement("output", null, token);
}
createRoot(document.body).render(createElement(Renewals));
"""


def bundle(source):
    command = [ROOT / "js/node_modules/.bin/esbuild", "--bundle"]
    return subprocess.check_output(command, input=source, cwd=ROOT / "js", text=True, timeout=60)


async def test_a_revocation_replaces_the_error_of_a_refusal(page, site):  # noqa: F811
    body = {"code": "access_denied"}
    await page.route(f"{site}/refused?*", lambda route: route.fulfill(status=403, json=body))
    await page.goto(f"{site}/numbers")
    await page.add_script_tag(content=bundle(ERROR_COMPONENT))
    await expect(page.locator("output")).to_have_text("access_denied", timeout=60_000)
    body["code"] = "revoked"
    await page.evaluate("refresh()")
    await expect(page.locator("output")).to_have_text("revoked", timeout=60_000)


async def deny_inbox(page, site):  # noqa: F811
    data = {"channels": {}, "denied": {"inbox": "access_denied"}}
    body = f"data: {json.dumps({'v': 1, 'type': 'stream_open', 'data': data})}\n\n"
    await page.route(
        f"{site}/refused?*",
        lambda route: route.fulfill(body=body, content_type="text/event-stream"),
    )
    await page.goto(f"{site}/numbers")


async def test_a_renewal_that_sets_the_token_causes_no_loop(page, site):  # noqa: F811
    await deny_inbox(page, site)
    await page.add_script_tag(content=bundle(RENEWING_COMPONENT))
    await page.wait_for_function("window.denial || document.body.textContent > 20")
    assert await page.evaluate("window.denial") == "access_denied 2"


async def test_a_denied_channel_is_logged_without_on_error(page, site):  # noqa: F811
    await deny_inbox(page, site)
    async with page.expect_console_message(lambda message: "inbox" in message.text) as logged:
        await page.add_script_tag(content=bundle(ERROR_COMPONENT))
    assert (await logged.value).type == "error"


async def test_dependencies_and_refresh_skip_the_pause(page, site):  # noqa: F811
    script = bundle(COMPONENT)

    async def shows(text):
        await expect(page.locator("output")).to_have_text(text, timeout=60_000)

    await page.goto(f"{site}/numbers")
    async with page.expect_response(f"{site}/live?*"):
        await page.add_script_tag(content=script)
    await shows("first [] after 0")
    await page.request.post(f"{site}/numbers")
    await shows("first [] after 1")
    await page.evaluate("setLabel('second')")
    await shows("second [0] after 1")
    await page.request.post(f"{site}/numbers")
    await shows("second [0] after 2")
    await page.evaluate("refresh()")
    await shows("second [0,1] after 2")
