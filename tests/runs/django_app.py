"""A Django project that serves runs, with its own gateway or with the `tidegate.django` app."""

import asyncio
import os

import django
from asgiref.sync import async_to_sync, sync_to_async
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.management import call_command
from django.db import connection
from django.http import JsonResponse
from django.urls import path

from tidegate import Gateway
from tidegate.integrations import ag_ui, ai_sdk
from tidegate.integrations.django import DeferredResponse, EventStreamResponse, StreamMiddleware
from tidegate.runs import Runs

USE_APP = os.environ["SETUP"] == "app"
settings.configure(
    ROOT_URLCONF=__name__,
    SECRET_KEY="test",
    ALLOWED_HOSTS=["127.0.0.1"],
    INSTALLED_APPS=["tidegate.django"] if USE_APP else [],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": os.environ["DATABASE"]}},
    MIDDLEWARE=["django.middleware.gzip.GZipMiddleware"],
    TIDEGATE={"RUNS": {"shutdown_timeout": 1}},
)
saved = []


def query(text):
    with connection.cursor() as cursor:
        return cursor.execute("SELECT %s", [text]).fetchone()[0]


def answer_sync():
    yield query("one")
    yield query("two")


async def answer():
    yield await sync_to_async(query)("one")
    await asyncio.sleep(0.1)  # Outlive the request.
    yield await sync_to_async(query)("two")


@sync_to_async
def save(status, output):
    saved.append([query(status), output])


def start_sync(request, key):
    runs = async_to_sync(get_runs)(request)
    source = answer_sync() if key == "sync" else answer()
    run = async_to_sync(runs.start)(key, source, user=1, replace=False, on_end=save)
    return EventStreamResponse(run, request)


async def chat(request):
    runs = await get_runs(request)
    if request.method == "POST":
        response = await ai_sdk.stream(runs, request, "chat", answer(), user=1)
    else:
        response = await ai_sdk.resume(runs, request, "missing", user=1)
    return DeferredResponse(response, request)


async def follow(request):
    runs = await get_runs(request)
    return DeferredResponse(await ai_sdk.follow(runs, request, "chat", user=1), request)


async def agent(request, run_id):
    runs = await get_runs(request)
    if request.method == "POST":
        body = {"threadId": "thread", "runId": run_id, "messages": []}
        response = await ag_ui.stream(runs, request, body, answer(), user=1)
    else:
        response = await ag_ui.connect(runs, request, "thread", user=1)
    return DeferredResponse(response, request)


urlpatterns = [
    path("follow", follow),
    path("agent/<run_id>", agent),
    path("start/<key>", start_sync),
    path("chat", chat),
    path("saved", lambda _: JsonResponse(saved, safe=False)),
]

if USE_APP:
    from tidegate.django import asgi
    from tidegate.django.runs import get_runs

    django.setup()
    os.environ["DJANGO_ALLOW_ASYNC_UNSAFE"] = "1"  # uvicorn may import this module in its loop.
    call_command("migrate", verbosity=0)
    del os.environ["DJANGO_ALLOW_ASYNC_UNSAFE"]
    application = asgi.get_asgi_application()
else:
    gateway = Gateway()
    own_runs = Runs(gateway)
    application = StreamMiddleware(get_asgi_application(), gateway, runs=own_runs)

    async def get_runs(_):
        return own_runs
