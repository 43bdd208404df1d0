import asyncio
import socket

import pytest
from starlette.responses import JSONResponse, RedirectResponse, Response

from tests.gateway.access.support import Answering
from tests.support.servers import serve_app
from tidegate.gateway.access.fetch import Fetcher, FetchFailed


@pytest.fixture(autouse=True)
def _direct(monkeypatch):
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")


async def refusal(fetcher, *arguments):
    with pytest.raises(FetchFailed) as caught:
        await fetcher.request(*arguments)
    await fetcher.aclose()
    return str(caught.value)


async def test_request_returns_status_and_body():
    there = Answering(lambda request, body: JSONResponse(request.method))
    with serve_app(there.app) as url:
        fetcher = Fetcher(f"{url}/", seconds=10)
        assert await fetcher.request("GET") == (200, b'"GET"')
        assert await fetcher.request("POST", {"a": 1}) == (200, b'"POST"')
        assert there.asked == [b"", b'{"a":1}']
        await fetcher.aclose()
        await fetcher.aclose()


async def test_unexpected_status_is_an_error():
    there = Answering(lambda request, body: Response("no", 403))
    with serve_app(there.app) as url:
        fetcher = Fetcher(f"{url}/", seconds=10)
        assert (await fetcher.request("GET", statuses=(403,)))[0] == 403
        assert await refusal(fetcher, "GET") == "the response has status 403"


async def test_a_redirect_is_not_followed():
    there = Answering(lambda request, body: RedirectResponse("http://127.0.0.1:1/"))
    with serve_app(there.app) as url:
        assert "status 307" in await refusal(Fetcher(f"{url}/", seconds=10), "GET")


async def test_response_size_is_limited():
    there = Answering(lambda request, body: Response(b"x" * 1001))
    with serve_app(there.app) as url:
        told = await refusal(Fetcher(f"{url}/", seconds=10, max_bytes=1000), "GET")
        assert told == "the response has more than 1000 bytes"


async def test_request_times_out():
    with socket.create_server(("127.0.0.1", 0)) as silent:
        url = f"http://u:s3cret@127.0.0.1:{silent.getsockname()[1]}/"
        async with asyncio.timeout(20):
            told = await refusal(Fetcher(url, seconds=0.1), "GET")
    assert "no response" in told


async def test_connect_error_omits_the_url():
    with socket.create_server(("127.0.0.1", 0)) as gone:
        port = gone.getsockname()[1]
    told = await refusal(Fetcher(f"http://u:s3cret@127.0.0.1:{port}/", seconds=10), "GET")
    assert told == "no response: ConnectError"


async def test_cookies_are_not_replayed():
    there = Answering(
        lambda request, body: JSONResponse(request.cookies, headers={"set-cookie": "session=ada"})
    )
    with serve_app(there.app) as url:
        fetcher = Fetcher(f"{url}/", seconds=10)
        assert [await fetcher.request("GET") for _ in range(2)] == [(200, b"{}")] * 2
        await fetcher.aclose()


@pytest.mark.parametrize("scheme", ["http", "socks5"])
async def test_loopback_requests_bypass_the_proxy(monkeypatch, scheme):
    there = Answering(lambda request, body: Response("direct"))
    with serve_app(there.app) as url, socket.create_server(("127.0.0.1", 0)) as proxy:
        for name in ("NO_PROXY", "no_proxy"):
            monkeypatch.delenv(name, raising=False)
        monkeypatch.setenv("http_proxy", f"{scheme}://127.0.0.1:{proxy.getsockname()[1]}")
        fetcher = Fetcher(f"{url}/", seconds=10)
        assert await fetcher.request("GET") == (200, b"direct")
        await fetcher.aclose()
