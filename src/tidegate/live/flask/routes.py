"""`Live` under Flask: its routes, and the engines that Flask-SQLAlchemy creates per application."""

from __future__ import annotations

import dataclasses
import threading
from contextlib import suppress
from functools import partial
from importlib.resources import files
from typing import TYPE_CHECKING, Any, Final

import flask
import sqlalchemy as sa
from msgspec.structs import replace
from werkzeug.routing import BuildError
from werkzeug.wrappers import Response

from tidegate.errors import ConfigError
from tidegate.gateway.publish.reauthorization import STARTED, note_request_start
from tidegate.live.flask.arrivals import note_arrivals
from tidegate.live.flask.requests import mark_view, track_requests
from tidegate.live.flask.unwatched import check_refreshes, note_channels
from tidegate.live.pages.blocks import REFRESH_HEADER, PageRequest
from tidegate.live.pages.requests import find_tracked
from tidegate.live.pages.submissions import list_fields
from tidegate.live.streams.grants import to_grant
from tidegate.live.wsgi.polling import build_denial, respond_to_poll
from tidegate.queries.declaration import BoundQuery, UnbindableArgument

if TYPE_CHECKING:
    from collections.abc import Callable, MutableMapping

    from tidegate.gateway import Grant
    from tidegate.live.binding import Binding
    from tidegate.live.handler_start import HandlerStarter
    from tidegate.live.outbox import Outbox


_STARTERS: Final = "tidegate.starters"  # in an application's extensions: a list of `find_starter`
_STANDBY_ADVICE: Final = (
    "Without a broker such as Redis, one host serves live updates, or one process if its history "
    'is in memory. Pass a broker to Live, as in broker="redis://HOST".'
)


class AppBindings:
    """Binds `Live` to the engine of each application that uses a Flask-SQLAlchemy object.

    Models are watched before an application factory has created any engine.
    """

    def __init__(self, db: Any, bind: Callable[[sa.Engine], Binding]) -> None:
        self._db = db
        self._bind = bind
        self._lock = threading.Lock()
        # It checks the options now, and later logs the writes that no application's engine made.
        self._unbound = bind(sa.create_engine("sqlite://"))
        # The application of the latest context, for code that uses its engine outside of one.
        self._latest: tuple[Any, sa.Engine] | None = None
        flask.appcontext_tearing_down.connect(self._note_app)
        flask.request_started.connect(_start_handlers)

    def get_outbox(self) -> Outbox:
        """Return the current application's outbox, or else one that no connection reaches."""
        return (self._find() or self._unbound).outbox

    def get_current(self) -> Binding:
        """Return the current application's binding, or raise `ConfigError`."""
        if (binding := self._find()) is None:
            raise ConfigError(
                "Live(db) has no engine yet. Call db.init_app(app), and use it inside "
                "`with app.app_context():`."
            )
        return binding

    def _find(self) -> Binding | None:
        found = self._note_app() or self._latest
        if found is None:
            return None
        app, engine = found
        with self._lock:
            # Stored in the application, so that a test's many applications can be collected.
            bindings: dict[AppBindings, Binding] = app.extensions.setdefault("tidegate", {})
            if self not in bindings:
                bindings[self] = self._bind(engine)
                bindings[self].use_flask_app(app)
                _add_starter(app, lambda: bindings[self].starter)
            return bindings[self]

    def _note_app(self, *_: object, **__: object) -> tuple[Any, sa.Engine] | None:
        if not flask.has_app_context():
            return None
        app = flask.current_app._get_current_object()  # type: ignore[attr-defined]  # noqa: SLF001
        if app.extensions.get("sqlalchemy") is not self._db or None not in self._db.engines:
            return None
        found = (app, self._db.engine)
        self._latest = found
        return found


def check_path(path: object) -> None:
    """Raise `ConfigError` unless `path` could be a rule of an application or a blueprint."""
    if not isinstance(path, str) or path[:1] not in ("", "/"):
        raise ConfigError(
            "live.channels needs a path that starts with a slash, as in "
            f'@live.channels(app, "/live"). Got {path!r}.'
        )


def add_routes(
    app: flask.Flask | flask.Blueprint,
    path: str,
    choose: Callable[..., Any],
    get_binding: Callable[[], Binding],
    *,
    find_starter: Callable[[], HandlerStarter | None],
    renew_sessions: bool,
    wsgi_push: bool,
) -> None:
    """Serve polls or streams of the channels that ``choose`` returns at ``path``."""

    def poll(**parameters: Any) -> Any:
        try:
            chosen = flask.current_app.ensure_sync(choose)(**parameters)
            if chosen is None:
                return build_denial(403, "access_denied", "no permission to read live updates")
            if _is_response(chosen):
                return chosen
            grant = _add_app_context(to_grant(chosen))
        except UnbindableArgument as error:
            return build_denial(400, "bad_request", str(error))
        note_channels(grant)
        body, status, headers = respond_to_poll(
            get_binding().get_runtime,
            flask.request.environ,
            grant,
            login=_describe_login() if grant.user is None else grant.user,
            standby_advice=_STANDBY_ADVICE,
            authorized_at=flask.request.environ.get(STARTED),
        )
        return flask.current_app.response_class(body, status=status, headers=headers)

    mark_view(poll, "poll")
    for script in _serve_client, _serve_blocks, _serve_patch:
        mark_view(script, "script")
    track_requests(app, renew_sessions=renew_sessions)
    flask.request_started.connect(_note_start)
    _add_starter(app, find_starter)
    flask.request_started.connect(_start_handlers)
    if wsgi_push:  # a poll keeps no stream
        note_arrivals(app)
    check_refreshes()
    name = getattr(choose, "__name__", "live")
    app.add_url_rule(path, name, poll)
    app.add_url_rule(f"{path.rstrip('/')}/client.js", f"{name}_client", _serve_client)
    app.add_url_rule(f"{path.rstrip('/')}/live.js", f"{name}_blocks", _serve_blocks)
    app.add_url_rule(f"{path.rstrip('/')}/patch.js", f"{name}_patch_script", _serve_patch)


def list_route_urls(request: flask.Request) -> set[str]:
    """Return the URLs of the routes above that can be built from a page's path parameters."""
    app = flask.current_app
    given = request.view_args or {}
    urls = set()
    for name, view in app.view_functions.items():
        if view is _serve_blocks:
            for rule in app.url_map.iter_rules(name.removesuffix("_blocks")):
                values = {key: given[key] for key in rule.arguments & given.keys()}
                with suppress(BuildError):
                    urls.add(flask.url_for(rule.endpoint, **values))
    return urls


def describe_request(request: flask.Request) -> PageRequest:
    """Return what a block needs to know about its request, and note that it has a block."""
    query = request.query_string.decode("latin-1")
    path = request.script_root + request.path
    fields = list_fields(request.__dict__.get("form"))  # only if the application has read it
    page = PageRequest(request.method, path, query, request.headers, fields=fields)
    if (tracked := find_tracked(request.environ)) is None:
        return page
    tracked.note_block(str(request.url_rule or request.path))
    page = page._replace(duration=tracked.estimate_duration())
    # In debug mode, the first refresh logs the unwatched models.
    return page if flask.current_app.debug else page._replace(started=tracked.started)


def keep_flashed_messages(template_globals: MutableMapping[str, Any]) -> None:
    """Hide flashed messages from a refresh, which would take them from the user's next page."""

    def get_flashed_messages(*args: Any, **kwargs: Any) -> Any:
        is_refresh = REFRESH_HEADER in flask.request.headers
        return [] if is_refresh else flask.get_flashed_messages(*args, **kwargs)

    if template_globals.get("get_flashed_messages") is flask.get_flashed_messages:
        template_globals["get_flashed_messages"] = get_flashed_messages


def _note_start(_app: flask.Flask, **_: object) -> None:
    note_request_start(flask.request.environ)


def _add_starter(
    app: flask.Flask | flask.Blueprint, find_starter: Callable[[], HandlerStarter | None]
) -> None:
    if isinstance(app, flask.Blueprint):
        app.record(lambda state: _add_starter(state.app, find_starter))  # type: ignore[arg-type]
    else:
        app.extensions.setdefault(_STARTERS, []).append(find_starter)


def _start_handlers(app: flask.Flask, **_: object) -> None:
    for find_starter in app.extensions.get(_STARTERS, ()):
        if (starter := find_starter()) and (start := starter.start_in_flask(app)):
            start.wait_sync()


def _add_app_context(grant: Grant) -> Grant:
    """Give a query what a command has: ``db.session``, templates, and an empty ``g``."""
    given: tuple[Any, ...] = grant.subscribe
    add = partial(dataclasses.replace, app_context=flask.current_app.app_context)
    names = tuple(add(entry) if isinstance(entry, BoundQuery) else entry for entry in given)
    return replace(grant, subscribe=names)


def _is_response(result: object) -> bool:
    """Recognize what a login decorator returns in place of the function's result."""
    has_status = isinstance(result, tuple) and len(result) > 1 and isinstance(result[1], int)
    return has_status or isinstance(result, Response)


def _describe_login() -> object:
    """Leave out the session's cookie, which Flask can sign again for every response."""
    if (user := flask.session.get("_user_id")) is not None:  # Flask-Login's
        return user
    cookies = flask.request.cookies.to_dict()
    cookies.pop(flask.current_app.config["SESSION_COOKIE_NAME"], None)
    credentials = flask.request.authorization
    return dict(flask.session), cookies, credentials and credentials.get("username")


def _serve_client(**_: object) -> Response:
    return _serve_script("index.js")


def _serve_blocks(**_: object) -> Response:
    return _serve_script("live.js")


def _serve_patch(**_: object) -> Response:
    return _serve_script("patch.js")


def _serve_script(name: str) -> Response:
    body = files("tidegate").joinpath("web", "client", name).read_bytes()
    response = flask.Response(body, mimetype="text/javascript")
    response.cache_control.no_cache = True
    response.add_etag()
    return response.make_conditional(flask.request)
