"""`revoke` returns only if the revocation is stored, or will be by the application's start."""

import asyncio
from contextlib import asynccontextmanager

import pytest
import sqlalchemy as sa
from fastapi import APIRouter, FastAPI
from litestar import Litestar
from starlette.applications import Starlette
from starlette.testclient import TestClient

from tests.support.ports import free_port
from tests.support.servers import serve_app
from tidegate import Gateway, Live
from tidegate.errors import BrokerUnavailable, RevocationNotStored


@pytest.fixture
def unreachable():
    """A `Live` whose database is down."""
    live = Live(sa.create_engine(f"postgresql+psycopg://app@127.0.0.1:{free_port()}/shop"))
    yield live
    live.close()


def is_revoked(gateway):
    return gateway.revocations.covers(None, "ada")


def choose() -> list[str]:
    return ["news"]


async def test_the_default_broker_applies_a_revocation_and_raises():
    gateway = Gateway()
    with pytest.raises(RevocationNotStored, match=r'sqlite:///.*"memory:"'):
        await gateway.revoke(token_id="early")
    async with gateway:
        with pytest.raises(RevocationNotStored):
            await gateway.revoke(user="ada")
        assert is_revoked(gateway)
        assert gateway.revocations.covers("early", None)
        assert await gateway.unrevoke(user="ada")


@pytest.mark.parametrize("setting", [None, "BROKER", "DATA"])
def test_the_route_accepts_a_revocation_only_on_a_chosen_broker(tmp_path, setting):
    values = {"BROKER": "memory:", "DATA": str(tmp_path)}
    environ = {f"TIDEGATE__GATEWAY__{setting}": values[setting]} if setting else {}
    gateway = Gateway.from_config(environ=environ, allow_unauthenticated=True)
    with TestClient(gateway) as client:
        response = client.post("/v1/tokens/revoke", json={"user": "ada"})
    expected = (200, None) if setting else (409, "revocation_not_stored")
    assert (response.status_code, response.json().get("code")) == expected
    assert is_revoked(gateway)


def test_the_fallback_from_an_unusable_history_file_raises(tmp_path):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db", poolclass=sa.NullPool)
    live = Live(engine, metadata=(metadata := sa.MetaData()))
    metadata.create_all(engine)
    (tmp_path / "shop.db-tidegate-history").write_text("not a database" * 100)
    try:
        with pytest.raises(RevocationNotStored):
            live.gateway.sync.revoke(user="ada")
        with pytest.raises(RevocationNotStored):
            asyncio.run(live.gateway.revoke(user="ada"))
        assert is_revoked(live.gateway)
    finally:
        live.close()


def test_a_database_in_memory_accepts_a_revocation():
    live = Live(sa.create_engine("sqlite://"))
    assert asyncio.run(live.gateway.revoke(user="ada")) == 0
    app = FastAPI()
    live.channels(app, "/live")(choose)
    with TestClient(app):  # which cannot start a relay for such a database
        assert asyncio.run(live.gateway.revoke(user="bob")) == 0


def test_a_script_that_stores_nothing_raises(unreachable):
    unreachable.channels(FastAPI(), "/live")(choose)  # the script imports the application
    with pytest.raises(BrokerUnavailable):
        asyncio.run(unreachable.gateway.revoke(user="ada"))
    assert is_revoked(unreachable.gateway)
    assert asyncio.run(unreachable.gateway.disconnect(user="ada")) == 0


def test_a_request_that_stores_nothing_raises(unreachable):
    app = FastAPI()
    unreachable.channels(app, "/live")(choose)

    @app.post("/ban")
    async def ban():
        await unreachable.gateway.revoke(user="ada")

    with TestClient(app) as client, pytest.raises(BrokerUnavailable):
        client.post("/ban")
    assert is_revoked(unreachable.gateway)


@pytest.mark.parametrize("framework", [FastAPI, Starlette, Litestar])
def test_a_lifespan_loads_a_ban_list_during_an_outage(unreachable, framework):
    @asynccontextmanager
    async def lifespan(_app):
        # In another event loop, only the mark shows who has called.
        await asyncio.to_thread(asyncio.run, unreachable.gateway.revoke(user="ada"))
        yield

    if framework is Litestar:
        app = Litestar(lifespan=[lifespan], logging_config=None)
    else:
        app = framework(lifespan=lifespan)
    unreachable.channels(app, "/live")(choose)
    with TestClient(app):
        assert is_revoked(unreachable.gateway)


async def test_a_script_that_has_entered_the_lifespan_learns_of_an_outage(unreachable):
    app = FastAPI()
    unreachable.channels(app, "/live")(choose)
    async with app.router.lifespan_context(app):
        with pytest.raises(BrokerUnavailable):
            await unreachable.gateway.revoke(user="ada")


@pytest.mark.parametrize("is_mounted", [False, True])
def test_the_lifespan_around_a_router_loads_a_ban_list_during_an_outage(unreachable, is_mounted):
    @asynccontextmanager
    async def lifespan(_app):
        await unreachable.gateway.revoke(user="bob")
        await asyncio.gather(unreachable.gateway.revoke(user="ada"))
        yield

    app = FastAPI(lifespan=lifespan)
    part = FastAPI() if is_mounted else APIRouter()
    unreachable.channels(part, "/live")(choose)
    if is_mounted:
        app.mount("/shop", part)
    else:
        app.include_router(part)
    with serve_app(app):
        assert is_revoked(unreachable.gateway)
