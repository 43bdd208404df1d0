"""A Flask site with Flask-Login, whose views start runs from each kind of source."""

import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from types import SimpleNamespace

import sqlalchemy as sa
from flask import (
    Flask,
    Response,
    copy_current_request_context,
    g,
    request,
    stream_template_string,
    stream_with_context,
)
from flask import globals as flask_globals
from flask_login import LoginManager, current_user, login_required

from tidegate import Live

app = Flask(__name__)
app.secret_key = "only for tests"
engine = sa.create_engine("sqlite:///app.db")
metadata = sa.MetaData()
live = Live(engine, metadata=metadata)
metadata.create_all(engine)
next_request, source_has_read = threading.Event(), threading.Event()
dropped_sources = []  # keeps a generator from being collected


@LoginManager(app).request_loader
def log_in(request):
    name = request.headers.get("X-User")
    return name and SimpleNamespace(id=name, is_authenticated=True)


@app.after_request
def stay_in_the_request(response):
    if request.method == "POST":
        time.sleep(0.05)  # a source that did not wait would enter the context now
    if request.path == "/own/in_hook":
        live.runs.sync.start("title", build_source("plain"), user=current_user.id)
    if "read" in request.args:
        response.get_data()
    if "replace" in request.args:
        return Response("replaced")
    return response


@app.teardown_appcontext
def note_teardown(_error):
    g.is_torn_down = True


@app.get("/alive")
def alive():
    return "alive"


@app.get("/me")
@login_required
def get_user():
    return current_user.id


def generate_words(read_name, *, fails):
    yield read_name()
    if fails:
        raise ConnectionError("the provider has failed")
    yield " done"


def delegate(source):
    yield from source


async def delegate_async(source):
    for word in source:
        yield word


def enter_in_the_view(words):
    """Like stream_with_context on most versions, but with both contexts."""

    def generate(contexts):
        with ExitStack() as stack:
            for context in contexts:
                stack.enter_context(context)
            yield
            yield from words

    names = [name for name in ("app_ctx", "request_ctx") if name in vars(flask_globals)]
    source = generate([getattr(flask_globals, name)._get_current_object() for name in names])
    next(source)
    return source


WRAPPERS = {
    "direct": stream_with_context,
    "filtered": lambda words: (word for word in stream_with_context(words) if word),
    "chained": lambda words: itertools.chain(stream_with_context(words)),
    "delegated": lambda words: delegate(stream_with_context(words)),
    "twice": lambda words: stream_with_context(stream_with_context(words)),
    "template": lambda words: stream_template_string(
        "{% for word in words %}{{ word }}{% endfor %}", words=words
    ),
    "async": lambda words: delegate_async(stream_with_context(words)),
    "entered": enter_in_the_view,
}


def build_source(kind, *, fails=False):
    if kind == "plain":
        name = current_user.id
        return generate_words(lambda: name, fails=fails)
    source = WRAPPERS[kind](generate_words(lambda: current_user.id, fails=fails))
    dropped_sources.append(source)
    return source


@app.post("/ask/<kind>/<outcome>")
@login_required
def ask(kind, outcome):
    key = f"{kind}-{outcome}"
    if outcome == "unread":
        live.runs.sync.start(key, ["earlier"], user=current_user.id)
    source = build_source(kind, fails=outcome == "failed")
    run = live.runs.sync.start(key, source, user=current_user.id, replace=outcome != "unread")
    if outcome == "view_error":
        raise ZeroDivisionError
    if outcome == "unstreamed":
        return "started"
    if outcome == "other_stream":
        return Response(iter(["other"]))
    return run.sync.stream(request)


@app.post("/own/<order>")
@login_required
def stream_own_response(order):
    """The view's own response has stream_with_context, and the run has a plain generator."""

    def generate():
        yield f"{current_user.id} {request.path} "
        yield "".join(stream_template_string("{{ g.get('is_torn_down', False) }}"))

    if order != "run_first":
        body = stream_with_context(generate())
    if order in ("body_first", "run_first"):
        live.runs.sync.start("title", build_source("plain"), user=current_user.id)
    if order == "run_first":
        body = stream_with_context(generate())
    return "".join(body) if "join" in request.args else Response(body)


@app.post("/pool")
@login_required
def ask_from_a_pool():
    start = partial(live.runs.sync.start, "pool", build_source("direct"), user=current_user.id)
    with ThreadPoolExecutor() as pool:
        run = pool.submit(copy_current_request_context(start)).result()
    return run.sync.stream(request)


@app.post("/late")
@login_required
def read_the_request_late():
    """The source reads its request while the worker serves another."""

    def generate():
        yield "started"
        assert next_request.wait(60)
        yield request.headers["X-User"]
        source_has_read.set()

    source = stream_with_context(generate())
    return live.runs.sync.start("late", source, user=current_user.id).sync.stream(request)


@app.post("/next")
def serve_the_next_request():
    next_request.set()
    return {"has_read": source_has_read.wait(60)}


@app.post("/wait")
def wait_for_a_plain_generator():
    has_run = threading.Event()
    live.runs.sync.start("waited", (has_run.set() for _ in range(1)), user=1)
    return {"has_run": has_run.wait(9)}  # less than a source's wait for its view


@app.post("/async")
async def ask_in_another_thread():
    live.runs.sync.start("async", build_source("plain"), user=current_user.id)
    return "started"
