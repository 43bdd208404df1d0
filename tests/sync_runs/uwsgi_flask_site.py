"""A Flask site whose runs keep their view's request."""

import io
from functools import cache, partial

from flask import Flask, Response, request, send_file
from flask.sessions import SecureCookieSessionInterface

from tests.sync_runs import uwsgi_common as common

site = Flask(__name__)
site.config["PROPAGATE_EXCEPTIONS"] = True
app = common.add_middleware(site)
CONSTANT = Response("constant")


@cache
def get_runs():
    import sqlalchemy as sa

    from tidegate import Live

    engine = sa.create_engine("sqlite:///app.db")
    metadata = sa.MetaData()
    live = Live(engine, metadata=metadata)
    metadata.create_all(engine)
    engine.dispose()
    return live.runs


if common.MODE == "app":
    get_runs()


class Sessions(SecureCookieSessionInterface):
    def open_session(self, app, request):
        if "early" in request.args:
            request.stream.readable()  # binds the input before any signal
        return super().open_session(app, request)


site.session_interface = Sessions()


@site.teardown_request
def note_teardown(_error):
    request.environ["site.teardown"] = "yes"


@site.get("/alive")
def alive():
    return "alive"


@site.post("/ask/<start>/<key>")
def ask(start, key):
    runs = get_runs()
    held, headers, environ = request._get_current_object(), request.headers, request.environ

    def read_request():
        return {
            "request": [held.headers.get("Authorization"), held.cookies.get("id"), held.host],
            "headers": headers.get("Authorization"),
            "environ": common.describe(environ),
            "body": common.attempt(held.get_data),
        }

    start_run = partial(common.start_run, runs, key, read_request)
    if start == "on_close":
        response = Response("later")
        response.call_on_close(start_run)
        return response
    if start == "body":
        return Response(start_run().id for _ in range(1))
    run = common.pool.submit(start_run).result() if start == "pool" else start_run()
    if start == "error":
        raise ZeroDivisionError
    if start == "file":
        return send_file(__file__)
    return run.sync.stream(request) if start == "stream" else "started"


@site.post("/visit/<key>")
def visit(key):
    report = common.let_the_run_read(key)
    return {
        "read": report,
        "body": request.get_data(as_text=True),
        "worker": common.identify_worker(),
    }


@site.post("/use/<way>")
def use_the_request(way):
    environ, stream = request.environ, request.stream
    environ["site.stored"] = environ["site.overwritten"] = type(environ).__name__
    environ.pop("site.removed", None)
    if way == "upload":
        return common.digest(request.files["file"].read())
    if way == "lines":
        return common.digest(b"|".join(environ["wsgi.input"]))
    if way == "with":
        return common.read_and_close(environ["wsgi.input"])
    if way == "subrequest":
        site.test_client().get("/alive").close()
        return common.digest(common.pool.submit(stream.read).result())
    if way == "on_close":
        response = Response("later")
        read = lambda: common.digest(common.pool.submit(stream.read).result())  # noqa: E731
        response.call_on_close(lambda: common.notes.update(on_close=read()))
        return response
    if way == "file":
        return send_file(io.BytesIO(stream.read()), "text/plain")
    if way == "unread":
        return CONSTANT
    body = common.stream_upload(stream.read, environ, in_pool=way != "echo")
    return Response(body, direct_passthrough=way == "passthrough")


@site.get("/callbacks")
def count_callbacks():
    return str(len(CONSTANT._on_close))
