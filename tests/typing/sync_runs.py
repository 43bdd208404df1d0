"""The types of the blocking calls of runs. mypy reports an ignore that is not needed."""

from typing import assert_type

from flask import Response, request

from tidegate import Live
from tidegate.django import get_gateway
from tidegate.integrations import ag_ui, ai_sdk, openai
from tidegate.runs import Run, Runs


def save(status: str, message: object) -> None:
    del status, message


def view(live: Live) -> Response:
    runs = live.runs
    assert_type(get_gateway().runs, Runs)
    run = assert_type(runs.sync.start("chat", ["Hi"], user=7, on_end=save), Run)
    assert_type(runs.sync.get("chat", user=7), Run | None)
    assert_type(run.sync.stop(), bool)
    assert_type(ag_ui.sync.start(runs, {}, ["Hi"], user=7, on_end=save), Run)
    assert_type(openai.sync.start(runs, ["Hi"], user=7, model="m"), Run)
    ai_sdk.sync.resume(runs, request, "chat")  # type: ignore[call-arg]
    ai_sdk.sync.stop(runs, 1, user=7)  # type: ignore[arg-type]
    response: Response = ai_sdk.sync.stream(runs, request, "chat", ["Hi"], user=7, on_end=save)
    return response
