"""Nodes with JWT authentication, for the browser client and dashboard tests."""

import time
from pathlib import Path

import httpx
import jwt

from tests.multinode.support import NODE_ENV
from tests.support.servers import serve_process

PACKAGE = Path(__file__).parents[2] / "js"
KEY = "k" * 40
TOKEN = "server-token"


def serve_secured(*args, port=None, **settings):
    env = {f"TIDEGATE__{name.upper()}": value for name, value in settings.items()}
    env |= {"TIDEGATE__ACCESS__JWT_KEY": KEY}
    return serve_process("--token", TOKEN, *args, port=port, env=NODE_ENV | env)


def make_token(user="user", seconds=600, **permissions):
    claims = {"sub": user, "exp": int(time.time()) + seconds}
    return jwt.encode(
        claims | {"tidegate": {"subscribe": ["**"], **permissions}}, jwt.Key.load(KEY, "HS256")
    )


def api_client(url, token=TOKEN):
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    return httpx.AsyncClient(base_url=url, headers=headers, timeout=30, trust_env=False)


async def publish(api, channel, *values):
    events = [{"channel": channel, "type": "tick", "data": value} for value in values]
    return (await api.post("/v1/publish", json=events)).raise_for_status().json()["results"]
