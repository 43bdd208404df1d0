"""A node with every adapter. The prompt selects what its generator does."""

import asyncio
import os
import signal
from contextlib import asynccontextmanager

from starlette.applications import Starlette
from starlette.responses import Response
from starlette.routing import Route

from tidegate import Gateway
from tidegate.integrations import ag_ui, ai_sdk, openai
from tidegate.runs import Runs

TOKENS = [f"{number}é\n\nevent: " if number % 500 == 0 else f"{number} " for number in range(5000)]


def create_app():
    gateway = Gateway(os.environ["RUNS_BROKER"], drain_seconds=0)
    runs = Runs(gateway)
    release = asyncio.Queue()

    async def answer(prompt):
        tokens = TOKENS if prompt == "long" else ["one", " two"]
        try:
            for number, token in enumerate(tokens):
                if number == len(tokens) // 2:
                    if prompt == "fail":
                        raise ValueError("secret")
                    await (asyncio.sleep(0.5) if prompt == "pause" else release.get())
                yield token
        except asyncio.CancelledError:
            print("cancelled", prompt)  # noqa: T201
            raise

    async def handle(request):
        user = request.headers.get("x-user", "owner")
        match request.url.path.split("/")[1:]:
            case ["api", "chat"]:
                body = await request.json()
                source = answer(body["messages"][-1]["parts"][0]["text"])
                return await ai_sdk.stream(runs, request, body["id"], source, user=user)
            case ["api", "chat", chat, "stream"]:
                return await ai_sdk.resume(runs, request, chat, user=user)
            case ["api", "chat", chat, "stop"]:
                return await ai_sdk.stop(runs, chat, user=user, **request.query_params)
            case ["agent"]:
                body = await request.json()
                return await ag_ui.stream(runs, request, body, answer(body.get("runId")), user=user)
            case ["agent", thread, run, "stop"]:
                return await ag_ui.stop(runs, thread, run, user=user)
            case ["chat", "completions"]:
                model = (await request.json())["model"]
                return await openai.stream(
                    runs, request, answer(model), user=user, model=model, heartbeat=0.05
                )
            case ["release"]:
                release.put_nowait(None)
        return Response()

    @asynccontextmanager
    async def lifespan(_):
        asyncio.get_running_loop().add_signal_handler(signal.SIGUSR1, release.put_nowait, None)
        async with gateway, runs:
            yield

    return Starlette(
        routes=[Route("/{path:path}", handle, methods=["GET", "POST"])], lifespan=lifespan
    )
