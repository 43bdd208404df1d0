"""Sites made of the guides' conversion of a streaming view, as printed.

``/chat/`` has the converted view, and ``/plain/`` has the view as it was before.
"""

import json
import time
from pathlib import Path

from tests.support.manual import ROOT, fences

ITEMS = {
    "text/plain": ["Café ", "", "two\r\n\nlines ", b"\xe2\x82", b"\xac", "aGU="],
    "text/event-stream": ['data: {"text": "é"}\n\n', ": note\n\n", b"event: done\ndata:\n\n"],
    "application/x-ndjson": ['{"text": "é"}\n', b'{"text": "b"}\n', '{"done": true}\n'],
}

# Each has the views of the guide in place of VIEWS, and its earlier view in place of PLAIN.
TEMPLATES = {
    "flask": """
from types import SimpleNamespace
import sqlalchemy as sa
from flask import Flask, Response, abort, request
from flask_login import LoginManager, current_user, login_required
from tidegate import Live

app = Flask(__name__)
engine, metadata = sa.create_engine("sqlite:///app.db"), sa.MetaData()
runs = Live(engine, metadata=metadata).runs
LoginManager(app).request_loader(
    lambda request: SimpleNamespace(id=request.cookies.get("user", "7"), is_authenticated=True)
)
app.add_url_rule("/healthz", view_func=lambda: "ok")

@app.after_request
def read_the_body(response):
    if "read" in request.args:
        response.get_data()
    return response

VIEWS
PLAIN
if __name__ == "__main__":
    metadata.create_all(engine)
""",
    "django": """
import json
from types import SimpleNamespace
import django
from django.conf import settings

settings.configure(
    SECRET_KEY="only for tests", ALLOWED_HOSTS=["*"], ROOT_URLCONF="main",
    INSTALLED_APPS=["tidegate.django"],
    MIDDLEWARE=["django.middleware.gzip.GZipMiddleware", "main.log_in"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "app.db"}},
)
django.setup()
from django.contrib.auth.decorators import login_required
from django.core import asgi, management, wsgi
from django.http import HttpResponse, StreamingHttpResponse
from django.urls import path
from django.views.decorators.http import require_POST
from tidegate.django import get_gateway

def log_in(get_response):
    def middleware(request):
        request.user = SimpleNamespace(pk=request.COOKIES.get("user", "7"), is_authenticated=True)
        return get_response(request)
    return middleware

VIEWS
PLAIN
urlpatterns = [
    path("healthz", lambda request: HttpResponse()),
    path("plain/<chat_id>", ask_plain),
    path("chat/<chat_id>", ask),
    path("chat/<chat_id>/answer", resume),
    path("chat/<chat_id>/stop", stop),
]

def __getattr__(name):
    from tidegate.django.asgi import get_asgi_application
    factories = {
        "app": wsgi.get_wsgi_application,
        "plain_asgi": asgi.get_asgi_application,
        "tidegate_asgi": get_asgi_application,
    }
    if name not in factories:
        raise AttributeError(name)
    return factories[name]()

if __name__ == "__main__":
    management.call_command("migrate", verbosity=0)
""",
    "fastapi": """
import os
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Annotated
from fastapi import Depends, FastAPI, Request, Response
from fastapi.responses import StreamingResponse
from tidegate import Gateway
from tidegate.runs import Runs

gateway = Gateway(os.environ.get("SITE_BROKER", "memory:"), per_process=True)
runs = Runs(gateway, release_dependencies=True)

@asynccontextmanager
async def lifespan(app):
    async with gateway, runs:
        yield

def log_in(request: Request):
    return SimpleNamespace(id=request.cookies.get("user", "7"))

CurrentUser = Annotated[object, Depends(log_in)]
app = FastAPI(lifespan=lifespan)
app.get("/healthz")(lambda: "ok")
VIEWS
PLAIN
""",
}


def encode(items):
    return b"".join(item.encode() if isinstance(item, str) else item for item in items)


def build_question(media_type, gate=None, *, fails=False):
    """After its first item, the answer waits until the file `gate` exists."""
    return {"question": json.dumps([media_type, gate, fails])}


def generate(question):
    media_type, gate, fails = json.loads(question)
    first, *rest = ITEMS[media_type]
    yield first
    try:
        while gate and not Path(gate).exists():
            time.sleep(0.05)
            yield ""  # lets a stop close it
    except GeneratorExit:
        Path(f"{gate}.closed").touch()
        raise
    if fails:
        raise RuntimeError("the provider has failed")
    yield from rest


def read_fence(name):
    pages = [ROOT / "docs/guides/views.md", ROOT / "docs/guides/runs.md"]
    [text] = [fence.text for page in pages for fence in fences(page) if fence.name == name]
    return text


def write_site(folder, framework):
    """Write ``main.py``. A cookie chooses the media type, where the guides have text/plain."""
    diff = read_fence(f"{framework}_view.py").splitlines(keepends=True)
    before = "".join(line[1:] for line in diff if not line.startswith("+"))
    after = "".join(line[1:] for line in diff if not line.startswith("-"))
    plain = before.replace("/chat/", "/plain/").replace("def ask(", "def ask_plain(")
    views = after + read_fence(f"{framework}_routes.py")
    if framework == "django":
        views = views.replace("runs.sync", "get_gateway().runs.sync")  # as the guide says
    source = TEMPLATES[framework].replace("VIEWS", views).replace("PLAIN", plain)
    cookies = "request.COOKIES" if framework == "django" else "request.cookies"
    source = source.replace('"text/plain"', f'{cookies}["type"].replace(":", "/")')
    (folder / "main.py").write_text(f"from {__name__} import generate\n{source}")
