"""Each call under `sync` passes each of its arguments to the async function of the same name.

The calls and their parameters come from the signatures, so a new one is tested without a change.
"""

import inspect
from functools import wraps

import pytest
import sqlalchemy as sa
from flask import Flask, request
from starlette.responses import Response

from tidegate import Live
from tidegate.integrations import ag_ui, ai_sdk, openai
from tidegate.runs import Run, Runs
from tidegate.runs.sync import SyncRun, SyncRuns

FACADES = {Runs: SyncRuns, Run: SyncRun} | {
    adapter: adapter.sync for adapter in (ai_sdk, ag_ui, openai)
}
CALLS = [
    pytest.param(owner, name, id=f"{owner.__name__.rpartition('.')[2]}.{name}")
    for owner, facade in FACADES.items()
    for name in dir(facade)
    if not name.startswith("_")
]
INTERNAL_PARAMETERS = {"self", "rules"}


@pytest.fixture
def runs(tmp_path):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/app.db")
    metadata = sa.MetaData()
    live = Live(engine, metadata=metadata)
    metadata.create_all(engine)
    yield live.runs
    live.close()
    engine.dispose()


async def answer():
    yield "word"


async def save(_status, _output):
    pass


def build_arguments(runs, *functions):
    """Return a distinct value for each parameter of the functions, and for one further option."""
    # A sync call inspects these. It passes on an async source and an async on_end as they are.
    real = {"runs": runs, "request": request, "source": answer(), "on_end": save}
    return {
        name: real[name] if name in real else object()
        for function in functions
        for name in inspect.signature(function).parameters
        if name not in INTERNAL_PARAMETERS
    }


@pytest.mark.parametrize(("owner", "name"), CALLS)
def test_each_argument_arrives(runs, monkeypatch, owner, name):
    if owner is Run:
        facade = runs.sync.start("chat", answer(), user=1).sync
    else:
        facade = runs.sync if owner is Runs else owner.sync
    original = getattr(owner, name)
    received = {}

    @wraps(original)
    async def record(*args, **kwargs):
        bound = inspect.signature(original).bind(*args, **kwargs)
        received.update(bound.arguments | bound.kwargs)
        return Response(status_code=204)

    call = getattr(facade, name)
    if inspect.unwrap(call) is inspect.unwrap(original):
        # This call was built around the function itself, and does not look it up by its name.
        monkeypatch.setattr(original.__closure__[0], "cell_contents", record)
    else:
        monkeypatch.setattr(owner, name, record)

    with Flask(__name__).test_request_context("/chat", headers={"X-Mark": "this request"}):
        arguments = build_arguments(runs, original, call)
        call(**arguments)

    if arguments.pop("request", None) is not None:
        assert (b"x-mark", b"this request") in received["request"].scope["headers"]
    assert [key for key, value in arguments.items() if received.get(key) is not value] == []
