"""An application's own JWTs and login functions."""

import asyncio
import threading
from functools import partial

import httpx
import jwt
import pytest
from fastapi import HTTPException

from tests.gateway.access.support import SECRET
from tidegate import Gateway
from tidegate.config import load_config
from tidegate.errors import ConfigError
from tidegate.gateway import Grant


def configure(**access):
    return Gateway.from_config(load_config(environ={}, overrides={"access": access}))


async def read_statuses(gateway, headers=None):
    transport = httpx.ASGITransport(gateway)
    async with gateway, httpx.AsyncClient(transport=transport, headers=headers) as client:
        urls = (f"http://127.0.0.1/v1/channels/user:{user}" for user in (7, 8))
        return [(await client.get(url)).status_code for url in urls]


@pytest.mark.parametrize(
    ("subscribe", "claims", "statuses"),
    [
        (["user:{sub}"], {"sub": "7"}, [200, 403]),
        (["user:{sub}"], {}, [403, 403]),
        (["user:{sub}"], {"sub": "7", "tidegate": {}}, [403, 403]),
        (["user:{sub}"], {"sub": "7", "tidegate": {"subscribe": ["user:8"]}}, [403, 200]),
        (["user:*"], None, [401, 401]),
        ([], {"sub": "7"}, [403, 403]),
    ],
)
async def test_subscribe_applies_only_to_tokens_without_the_claim(subscribe, claims, statuses):
    key = jwt.Key.load(SECRET, "HS256")
    headers = None if claims is None else {"authorization": f"Bearer {jwt.encode(claims, key)}"}
    assert await read_statuses(configure(jwt_key=SECRET, subscribe=subscribe), headers) == statuses


def test_subscribe_needs_a_key():
    with pytest.raises(ConfigError, match=r"Set access\.jwt_key"):
        configure(subscribe=["user:{sub}"])


def plain(request, channels):
    assert threading.current_thread() is not threading.main_thread()
    return Grant(user=7, subscribe=("user:{sub}",))


async def awaited(request, channels):
    return Grant(user=7, subscribe=("user:{sub}",))


@pytest.mark.parametrize(
    "authorize", [plain, partial(awaited), lambda incoming, _: awaited(incoming, ())]
)
async def test_any_callable_authorizes(authorize):
    assert await read_statuses(Gateway(authorize=authorize)) == [200, 403]


async def test_a_plain_function_may_return_a_future():
    def authorize(request, channels):
        return asyncio.get_running_loop().run_in_executor(None, plain, request, channels)

    assert await read_statuses(Gateway(authorize=authorize)) == [200, 403]


@pytest.mark.parametrize(
    ("raised", "sent"), [(401, 401), (403, 403), (404, 404), (302, 401), (500, 503)]
)
async def test_an_http_exception_refuses(raised, sent):
    def authorize(request, channels):
        raise HTTPException(raised)

    assert await read_statuses(Gateway(authorize=authorize)) == [sent, sent]
