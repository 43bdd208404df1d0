"""An idle page neither ends nor prolongs a login that another library manages."""

import re
import sys
from contextlib import ExitStack, chdir
from pathlib import Path

import httpx
import pytest
from playwright.async_api import expect

from tests.support.ports import free_port
from tests.support.servers import serve_command

pytestmark = [pytest.mark.browser, pytest.mark.server, pytest.mark.timeout(300)]


def on(*sites):
    return pytest.mark.parametrize("server", sites, indirect=True)


@pytest.fixture
def server(request, tmp_path):
    framework, *settings = request.param.split()
    env = dict(setting.split("=") for setting in settings)
    port = free_port()
    command = sys.executable, str(Path(__file__).with_name("login_site.py")), framework, str(port)
    with ExitStack() as stack:
        with chdir(tmp_path):
            served = stack.enter_context(serve_command(*command, port=port, env=env))
        yield served


@on("flask", pytest.param("flask SESSIONS=stored", marks=pytest.mark.long))
async def test_an_idle_page_stays_logged_in_with_flask_oidc(page, server):
    async def wait_for_poll():
        async with page.expect_response(re.compile(r"/live(\?|$)"), timeout=60_000):
            pass

    await page.goto(f"{server}/login")
    await expect(page.locator("html")).to_have_attribute(
        "data-tidegate-status", "live", timeout=60_000
    )
    await wait_for_poll()  # the first refresh, if any, has ended
    async with httpx.AsyncClient(base_url=f"{server}/provider", timeout=60) as provider:
        for _ in range(2):
            await provider.post("/expire")
            await wait_for_poll()  # it may have started before the token expired
            await wait_for_poll()
        counts = (await provider.get("/counts")).json()
    await page.goto(server)
    assert await page.inner_text("body") == "logged in"
    assert counts == {"renewed": 2, "refused": 0}
    assert server.output.count("'oidc_auth_token'") == 1
    assert "secret-" not in server.output


@on("django", pytest.param("django GUARD=1", marks=pytest.mark.long))
async def test_an_idle_page_is_logged_out_by_django_session_timeout(page, server):
    await page.goto(f"{server}/login")
    assert await page.inner_text("body") == "logged in"
    async with page.expect_request(lambda request: "/goodbye" in request.url, timeout=60_000):
        pass
    await page.goto(server)
    assert await page.inner_text("body") == "logged out"
    assert server.output.count("'_session_init_timestamp_'") == 1


@on("django GUARD=1")
def test_the_refresh_header_lets_no_expired_session_pass(server):
    with httpx.Client(base_url=server, timeout=60, follow_redirects=True) as client:
        client.get("/login")
        assert "logged in" in client.get("/", headers={"Tidegate-Refresh": "1"}).text
        client.get("/expire")
        assert client.get("/", headers={"Tidegate-Refresh": "1"}).text == "logged out"
        assert "sessionid" not in client.cookies
