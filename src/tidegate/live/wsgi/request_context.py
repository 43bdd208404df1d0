"""Keeps a run's source from leaving a Flask request's context, and so its login, in the worker.

A Flask context has one stack of pushes for all threads, and a thread can pop only its own push. If
the worker's last pop fails or never comes, the worker's next requests reuse the context's ``g``.
``stream_with_context`` causes that in two ways, and a wrapper can hide it inside any source:

- Flask 3.1.3 pushes when the generator is first read, in the source's thread, while the
  view may still run. That thread therefore waits for the view's end, and then enters a copy.
- Other versions push in the view, and pop when the generator ends. We pop those pushes when the
  view has responded, and the source fails. The generator may belong to the view's own response
  instead, so a streamed response gets a push of ours.

A plain generator neither pushes nor pops, so nothing here affects it. Only the context objects of
a request that starts a run are changed.
"""

from __future__ import annotations

import logging
import sys
import threading
from contextlib import suppress
from functools import cache
from typing import TYPE_CHECKING, Any, Final

from tidegate.gateway.hosting.framework_views import SOURCE_THREAD_NAME
from tidegate.live.wsgi.push.answers import AnswerBody

if TYPE_CHECKING:
    from collections.abc import Callable, Generator, Iterable

_LOG: Final = logging.getLogger("tidegate.live")
_VIEW_SECONDS: Final = 10.0
"""The longest that a source waits for its view, which may itself be waiting for the run."""

_HAS_RUN: Final = "tidegate.has_run"
"""A key of ``environ``, which a thread with a copy of the request's context shares."""

_CANNOT_MOVE: Final = (
    "a run's source has stream_with_context, which cannot move to the run's thread here. Remove "
    "it, and read the request in the view. It works only on Flask 3.1.3, if the view's "
    "own thread starts the run before anything reads the source."
)


def protect_request_context() -> None:
    """Call this before another thread receives a source."""
    if (flask := sys.modules.get("flask")) is None:
        return
    flask.appcontext_pushed.connect(_refuse_unguarded_push)
    if flask.has_request_context():
        flask.request.environ[_HAS_RUN] = True
        flask.request_finished.connect(_finish_request)
        flask.got_request_exception.connect(_finish_request)
        _get_guard()


def _get_guard() -> _RequestGuard:
    flask_globals = vars(sys.modules["flask.globals"])
    app_proxy = flask_globals["app_ctx"]
    request_proxy = flask_globals.get("request_ctx", app_proxy)  # Flask 3.2 merges the two
    guard = getattr(request_proxy.pop, "__self__", None)
    return guard if isinstance(guard, _RequestGuard) else _RequestGuard(request_proxy, app_proxy)


def _finish_request(_app: object, response: Any = None, **_: object) -> None:
    if _HAS_RUN in sys.modules["flask"].request.environ:
        _get_guard().take_over_pushes(response)


def _refuse_unguarded_push(_app: object, **_: object) -> None:
    """Undo a source's push of a running view's context. Another thread has started that run."""
    if not _is_source_thread():
        return
    context = _resolve(sys.modules["flask.globals"].app_ctx)
    tokens = getattr(context, "_cv_tokens", [])
    is_shared = len(tokens) > 1 and tokens[-1].old_value is not context
    if is_shared:
        context.pop()
        raise RuntimeError(_CANNOT_MOVE)


class _Guard:
    """Overrides ``push`` and ``pop`` of one context, so that other threads enter copies of it.

    Args:
        proxy: Flask's proxy of the calling thread's context of this kind.
        view_end: set when the worker has left the request.
    """

    def __init__(self, context: Any, proxy: Any, view_end: threading.Event) -> None:
        self._context = context
        self._proxy = proxy
        self._view_end = view_end
        # Known after the first pop, because an async view runs in another thread than its worker.
        self._worker: threading.Thread | None = None
        context.push = self.push
        context.pop = self.pop

    def push(self) -> None:
        # A test client or a streamed response makes the worker enter the context again.
        is_worker = threading.current_thread() is self._worker
        if is_worker or _resolve(self._proxy) is self._context:
            type(self._context).push(self._context)
            return
        if _is_source_thread():
            self._view_end.wait(_VIEW_SECONDS)
            self._view_end.set()  # so that the request's other context does not wait again
        copy = self._create_copy()
        for name in "g", "flashes":
            if hasattr(self._context, name):
                setattr(copy, name, getattr(self._context, name))
        copy.tidegate_original = self._context
        copy.push()

    def _create_copy(self) -> Any:
        return self._context.app.app_context()

    def pop(self, exc: BaseException | None = None) -> None:
        current = _resolve(self._proxy)
        if current is self._context:
            self._worker = threading.current_thread()
            self._pop_in_worker(exc)
        elif getattr(current, "tidegate_original", None) is self._context:
            if hasattr(current, "g") and _count_pushes(self._context):
                # The original is still in use, so this teardown must not close what `g` holds.
                current.g = current.app.app_ctx_globals_class()
            current.pop(exc)
        elif not isinstance(exc, GeneratorExit):  # a close or a collection, which harms nothing
            raise RuntimeError(_CANNOT_MOVE)

    def _pop_in_worker(self, exc: BaseException | None) -> None:
        type(self._context).pop(self._context, exc)


class _RequestGuard(_Guard):
    """Also makes sure that the worker's pop leaves no push behind."""

    def __init__(self, proxy: Any, app_proxy: Any) -> None:
        context = _resolve(proxy)
        super().__init__(context, proxy, threading.Event())
        # The application context that ends with this request, if it is a separate object. The
        # current one differs if the view has pushed another.
        pushes = getattr(context, "_cv_tokens", None)
        self._app_context = pushes[0][1] if pushes else None
        for app_context in {self._app_context, _resolve(app_proxy)} - {None, context}:
            _Guard(app_context, app_proxy, self._view_end)
        self._has_taken_over = False  # a generator will pop a push that no longer exists
        self._body_reader: threading.Thread | None = None  # while it is in `_call_body`

    def take_over_pushes(self, response: Any) -> None:
        """Pop what generators have pushed, once the view has a response or has failed.

        Flask tears down only at the last pop, which is still to come.
        """
        self._has_taken_over |= _pop_extra_pushes(self._context)
        if self._app_context is not None:
            _pop_extra_pushes(self._app_context)
        if not self._has_taken_over or response is None:
            return
        if response.is_streamed and not isinstance(response.response, AnswerBody):
            body = self._stream_in_context(response.response)
            next(body)
            response.response = body

    def push(self) -> None:
        if self._body_reader is not threading.current_thread():
            super().push()

    def _create_copy(self) -> Any:
        return self._context.copy()

    def _stream_in_context(self, body: Iterable[Any]) -> Generator[Any]:
        self.push()
        try:
            yield None  # from here on, a close or a collection pops
            pieces = iter(body)
            while (piece := self._call_body(next, pieces, None)) is not None:
                yield piece
        finally:
            try:
                self._call_body(getattr(body, "close", lambda: None))
            finally:
                if _resolve(self._proxy) is self._context:
                    self._pop_once(sys.exception())

    def _call_body(self, function: Callable[..., Any], *arguments: Any) -> Any:
        """Run the response's generators. Meanwhile, their pushes and pops are ignored."""
        self._body_reader = threading.current_thread()
        try:
            return function(*arguments)
        finally:
            self._body_reader = None

    def _pop_in_worker(self, exc: BaseException | None) -> None:
        is_in_body = self._body_reader is threading.current_thread()
        is_collected = self._has_taken_over and isinstance(exc, GeneratorExit)
        if not is_in_body and not is_collected:
            self._pop_once(exc)

    def _pop_once(self, exc: BaseException | None) -> None:
        is_last = _count_pushes(self._context) == 1
        try:
            super()._pop_in_worker(exc)
        finally:
            if is_last:
                self._view_end.set()


def _is_source_thread() -> bool:
    return threading.current_thread().name == SOURCE_THREAD_NAME


def _resolve(proxy: Any) -> Any:
    with suppress(RuntimeError):  # the caller has no context
        return proxy._get_current_object()  # noqa: SLF001 - documented by Werkzeug
    return None


def _pop_extra_pushes(context: Any) -> bool:
    """Leave only the first push, and return whether there were more."""
    extra_pushes = _count_pushes(context) - 1
    for _ in range(extra_pushes):
        type(context).pop(context, None)
    return extra_pushes > 0


def _count_pushes(context: Any) -> int:
    if hasattr(context, "_cv_tokens"):
        return len(context._cv_tokens)  # noqa: SLF001 - before Flask 3.2
    if hasattr(context, "_push_count"):
        return int(context._push_count)  # noqa: SLF001
    _warn_about_unknown_flask()
    return 1


@cache
def _warn_about_unknown_flask() -> None:
    _LOG.warning(
        "Tidegate cannot inspect this Flask's contexts. Do not use stream_with_context in a run's "
        "source, or later requests may share its login. Upgrade Tidegate."
    )
