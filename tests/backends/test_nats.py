"""URLs, credentials, TLS and the startup checks."""

import asyncio
import base64
import json
import os

import nkeys
import pytest

from tests.support.certificates import make_certificate
from tests.support.nats_servers import nats_server
from tidegate import Gateway
from tidegate.backends.nats.connection import Connection, NatsUrl
from tidegate.errors import BrokerUnavailable, ConfigError
from tidegate.gateway.brokers.nats import NatsBroker

pytestmark = pytest.mark.backends


async def use(broker):
    async with Gateway(broker) as gateway, gateway.subscribe("a") as events:
        await gateway.publish("a", "tick", 1, idempotency_key=os.urandom(4).hex())
        async for event in events:
            if event.type == "tick":
                return


async def test_a_reset_with_unsent_data_is_noticed():
    with nats_server() as server:
        connection = Connection(NatsUrl.parse(server.url), timeout=60)
        await connection.open()
        try:
            await connection.ping()
            client, lost = connection._client, connection._lost
            await client.send_line("PING")
            client._transport._io_reader.set_exception(ConnectionResetError())
            await asyncio.wait([client._reading_task], timeout=20)
            assert lost.is_set()
        finally:
            await connection.close()


def test_url_with_several_servers():
    url = NatsUrl.parse("tls://u:s3cret%40@a,[::1]:5?replicas=3&prefix=shop")
    assert (str(url), url.replicas, url.prefix) == ("tls://a:4222,[::1]:5", 3, "shop")
    assert url.credentials == {"user": "u", "password": "s3cret@"}
    assert "s3cret" not in repr(url)


@pytest.mark.parametrize(
    "url", ["nats://u:p@a,nats://u:p@b:5", " NATS://u:p@a/, nats://b:5/\n", "nats://u:p@a, b:5"]
)
def test_url_spellings(url):
    assert NatsUrl.parse(url) == NatsUrl.parse("nats://u:p@a,b:5")


@pytest.mark.parametrize("name", ["_process_msg", "_send_command"])
async def test_a_changed_nats_py_is_reported_at_startup(monkeypatch, name):
    monkeypatch.delattr(f"nats.aio.client.Client.{name}")
    with nats_server() as server, pytest.raises(ConfigError, match=f"nats-py has changed {name}"):
        await use(server.url)


@pytest.mark.parametrize(
    "rest",
    [
        "",
        "@",
        "@h:x",
        "@h,",
        "?x@h",
        "@h?x=1",
        "@h?replicas=6",
        "@h?prefix=a.b",
        "@h?max_bytes=1",
        "@h,nats://v:w@i",
    ],
)
def test_invalid_url(rest):
    with pytest.raises(ConfigError) as raised:
        NatsUrl.parse(f"nats://u:s3cret{rest}")
    assert "s3cret" not in str(raised.value)


@pytest.mark.parametrize(
    ("config", "jetstream", "query", "message"),
    [
        ("", False, "", "JetStream disabled"),
        ("max_payload: 64KB", True, "", "max_payload 65536"),
        ("", True, "?replicas=3", "replicas=3"),
        ("", True, "?creds=missing.creds", "missing.creds"),
    ],
)
async def test_unsuitable_server(config, jetstream, query, message):
    with (
        nats_server(config, accounts="", jetstream=jetstream) as server,
        pytest.raises(ConfigError, match=message),
    ):
        await use(server.url + query)


async def test_old_server():
    async def greet(reader, writer):
        writer.write(b'INFO {"version": "2.9.10", "max_payload": 1048576}\r\n')
        await reader.readuntil(b"PING\r\n")
        writer.write(b"PONG\r\n")
        writer.close()

    async with await asyncio.start_server(greet, "127.0.0.1", 0) as server:
        with pytest.raises(ConfigError, match=r"2\.9.*Upgrade to 2\.12"):
            await use(f"nats://127.0.0.1:{server.sockets[0].getsockname()[1]}")


async def test_newer_storage_format():
    with nats_server() as server:
        name = "tidegate_channels"
        server.api(f"STREAM.CREATE.{name}", name=name, metadata={"tidegate_format": "2"})
        with pytest.raises(ConfigError, match="Upgrade Tidegate"):
            await use(server.url)


async def test_one_running_seed_server_is_enough():
    with nats_server() as down, nats_server() as up:
        down.kill()
        with pytest.raises(BrokerUnavailable, match="server is running"):
            await use(down.url)
        await use(f"{down.url},127.0.0.1:{up.port}")


async def test_passwords_and_the_documented_permissions():
    allowed = '["tidegate.>", "$KV.>", "$JS.>", "_INBOX.>"]'
    accounts = f"""authorization {{ users: [
        {{user: a, password: "p@", permissions: {{publish: {allowed}, subscribe: {allowed}}}}}
        {{user: b, password: p, permissions: {{subscribe: "_INBOX.>"}}}}
    ] }}"""
    with nats_server(accounts=accounts) as server:
        await use(server.url.replace("//", "//a:p%40@"))
        with pytest.raises(ConfigError, match="credentials"):
            await use(server.url.replace("//", "//a:wrong@"))
        with pytest.raises(ConfigError, match="denied access"):
            await use(NatsBroker(server.url.replace("//", "//b:p@")))


async def test_token_and_mutual_tls(tmp_path):
    cert, key = make_certificate(tmp_path)
    tls = f'tls {{ cert_file: "{cert}", key_file: "{key}", ca_file: "{cert}", verify: true }}'
    with nats_server(tls, accounts="authorization { token: t0 }") as server:
        url = server.url.replace("nats://", "tls://t0@")
        await use(f"{url}?tls_ca={cert}&tls_cert={cert}&tls_key={key}")
        with pytest.raises(ConfigError, match="tls_ca"):
            await use(url)


def create_key(kind):
    return nkeys.from_seed(nkeys.encode_seed(os.urandom(32), kind))


def sign_jwt(issuer, subject, **claims):
    def encode(data):
        return base64.urlsafe_b64encode(data).rstrip(b"=")

    names = {"iss": issuer.public_key.decode(), "sub": subject.public_key.decode()}
    parts = {"typ": "JWT", "alg": "ed25519-nkey"}, {**names, "nats": {"version": 2, **claims}}
    text = b".".join(encode(json.dumps(part).encode()) for part in parts)
    return (text + b"." + encode(issuer.sign(text))).decode()


async def test_nkey(tmp_path):
    user = create_key(nkeys.PREFIX_BYTE_USER)
    (tmp_path / "seed").write_bytes(user.seed + b"\n")
    accounts = f"authorization {{ users: [{{nkey: {user.public_key.decode()}}}] }}"
    with nats_server(accounts=accounts) as server:
        await use(f"{server.url}?nkey={tmp_path}/seed")


async def test_credentials_file(tmp_path):
    operator, user = create_key(nkeys.PREFIX_BYTE_OPERATOR), create_key(nkeys.PREFIX_BYTE_USER)
    account, system = (create_key(nkeys.PREFIX_BYTE_ACCOUNT) for _ in range(2))
    unlimited = dict.fromkeys(["subs", "data", "payload", "conn"], -1)
    limits = unlimited | {"disk_storage": -1, "streams": -1}
    accounts = f"""
        operator: {sign_jwt(operator, operator, type="operator")}
        system_account: {system.public_key.decode()}
        resolver: MEMORY
        resolver_preload {{
        {account.public_key.decode()}: {sign_jwt(operator, account, type="account", limits=limits)}
        {system.public_key.decode()}: {sign_jwt(operator, system, type="account", limits=unlimited)}
        }}"""
    (tmp_path / "creds").write_text(
        f"-----BEGIN NATS USER JWT-----\n{sign_jwt(account, user, type='user', **unlimited)}\n"
        "------END NATS USER JWT------\n"
        f"-----BEGIN USER NKEY SEED-----\n{user.seed.decode()}\n------END USER NKEY SEED------\n"
    )
    with nats_server(accounts=accounts) as server:
        await use(f"{server.url}?creds={tmp_path}/creds")
