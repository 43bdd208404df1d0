"""Nodes on each broker."""

import secrets

import pytest

from tests.multinode.support import SHARED_BROKERS
from tests.runs.support import SQLITE, node
from tidegate import Gateway
from tidegate.runs import Runs


@pytest.fixture(scope="module", params=["memory", *SQLITE, *SHARED_BROKERS])
def broker(request, tmp_path_factory):
    if request.param == "memory":
        yield "memory:"
    elif request.param == "sqlite":
        yield f"sqlite:///{tmp_path_factory.mktemp('runs')}/runs.db"
    elif request.param == "shared-sqlite":
        yield f"sqlite:///{tmp_path_factory.mktemp('runs')}/runs.db?shared=true"
    else:
        with request.param() as server:
            yield server.url


@pytest.fixture
async def nodes(broker):
    if broker.startswith(("memory", "sqlite")) and "shared=true" not in broker:
        async with (
            Gateway(broker) as gateway,
            Runs(gateway, shutdown_timeout=0) as a,
            Runs(gateway, shutdown_timeout=0) as b,
        ):
            yield a, b
    else:
        async with node(broker) as a, node(broker) as b:
            yield a, b


@pytest.fixture
def key():
    return f"any text/é {secrets.token_hex(4)}"
