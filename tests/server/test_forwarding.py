"""Without authentication or ``--dev``, the server refuses requests that a proxy has forwarded."""

import socket

import httpx
import pytest

from tests.support.servers import read_until, serve_app, serve_process
from tidegate.config import AccessConfig
from tidegate.server import ServerSettings, create_app

KEY = "k" * 32
FORWARDED = {
    "Forwarded": "for=203.0.113.7",
    "X-Forwarded-For": "203.0.113.7",
    "X-Forwarded-Host": "app.example",
    "X-Forwarded-Proto": "https",
    "X-Real-IP": "203.0.113.7",
    "Via": "1.1 Caddy",
    "CF-Connecting-IP": "203.0.113.7",
    "True-Client-IP": "203.0.113.7",
    "X-Envoy-External-Address": "203.0.113.7",
}


@pytest.fixture(scope="module")
def server():
    with serve_process("--allow-origin", "https://app.example") as served:
        yield served


def get(url, path="/session", **headers):
    return httpx.get(f"{url}{path}", headers=headers, trust_env=False)


def test_local_clients_and_allowed_pages_are_served(server):
    headers = {"Origin": "https://app.example", "X-Request-Id": "1", "Connection": "close"}
    assert get(server, **headers).status_code == 200


@pytest.mark.parametrize("name", FORWARDED)
@pytest.mark.parametrize("path", ["/session", "/metrics", "/v1/stream?channel=a"])
def test_a_forwarded_request_is_refused(server, name, path):
    response = get(server, path, **{name: FORWARDED[name]})
    assert (response.status_code, response.json()["code"]) == (403, "proxy_not_allowed")
    for text in (name.lower(), "--token", "--dev"):
        assert text in response.json()["error"]


def test_the_public_host_of_a_proxy_is_refused(server):
    response = get(server, Host="app.example")
    assert (response.status_code, response.json()["code"]) == (403, "host_not_allowed")
    assert "--token" in response.json()["error"]


@pytest.mark.parametrize(("header", "status"), [(b"", b"200"), (b"Connection: close\r\n", b"403")])
def test_the_default_request_of_nginx_is_refused(server, header, status):
    with socket.create_connection(server.address) as client:
        client.sendall(b"GET /session HTTP/1.0\r\nHost: 127.0.0.1\r\n%b\r\n" % header)
        assert read_until(client, b"\r\n").split()[1] == status


@pytest.mark.parametrize(
    "settings", [{"dev": True}, {"token": KEY}, {"access": AccessConfig(api_keys=(KEY,))}]
)
def test_authentication_or_dev_admits_a_proxy(settings):
    app = create_app(ServerSettings(allow_origins=("https://app.example",), **settings))
    with serve_app(app) as url:
        response = get(url, Host="app.example", Authorization=f"Bearer {KEY}", **FORWARDED)
    assert response.status_code == 200
