"""The manual's recipes start Tidegate beside an application's own startup code."""

import re
from contextlib import asynccontextmanager
from functools import partial

import pytest
from fastapi import FastAPI
from litestar import Litestar
from litestar.testing import TestClient as LitestarClient
from starlette.applications import Starlette
from starlette.testclient import TestClient

from tests.support.manual import ROOT, fences
from tidegate import EventBus, Gateway, Sessions

PAGE = ROOT / "docs/operations/deploy.md"
EXPECTED = ["open pool", "start", "stop", "close pool"]


def read_inline_code(framework):
    return re.search(rf"^- \*\*{framework}:\*\* .*?`(.+?)`", PAGE.read_text(), re.MULTILINE)[1]


@pytest.fixture
def steps():
    return []


@pytest.fixture(params=[Gateway, Sessions, EventBus])
def part(request, steps):
    class Recorded(request.param):
        async def __aenter__(self):
            await super().__aenter__()
            steps.append("start")

        async def __aexit__(self, *error):
            await super().__aexit__(*error)
            steps.append("stop")

    return Recorded()


@pytest.fixture
def open_pool(steps):
    @asynccontextmanager
    async def open_pool(_):
        steps.append("open pool")
        yield
        steps.append("close pool")

    return open_pool


@pytest.mark.filterwarnings(r"ignore:\s*on_event is deprecated")
@pytest.mark.parametrize("has_lifespan", [False, True])
def test_fastapi_keeps_its_hooks_or_its_lifespan(part, steps, open_pool, has_lifespan):
    app = FastAPI(lifespan=open_pool if has_lifespan else None)
    if not has_lifespan:
        app.on_event("startup")(lambda: steps.append("open pool"))
        app.on_event("shutdown")(lambda: steps.append("close pool"))
    (recipe,) = (fence for fence in fences(PAGE) if "APIRouter" in fence.text)
    exec(recipe.text, {"app": app, "gateway": part})
    with TestClient(app):
        assert steps == EXPECTED[:2]
    assert steps == EXPECTED


def test_starlette_enters_it_in_its_lifespan(part, steps, open_pool):
    names = {"gateway": part, "open_pool": open_pool}
    exec(
        "async def lifespan(app):\n"
        "    async with open_pool(app):\n"
        f"        {read_inline_code('Starlette')}\n"
        "            yield\n",
        names,
    )
    with TestClient(Starlette(lifespan=asynccontextmanager(names["lifespan"]))):
        assert steps == EXPECTED[:2]
    assert steps == EXPECTED


def test_litestar_enters_it_before_its_hooks(part, steps, open_pool):
    without_log_thread = partial(Litestar, logging_config=None)
    names = {"Litestar": without_log_thread, "gateway": part, "open_pool": open_pool}
    app = eval(read_inline_code("Litestar"), names)
    app.on_startup.append(lambda: steps.append("hook"))
    with LitestarClient(app):
        assert steps == ["open pool", "start", "hook"]
    assert steps[3:] == EXPECTED[2:]
