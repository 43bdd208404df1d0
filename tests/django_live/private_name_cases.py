"""Simulates releases of Django that change a private name. test_private_names.py runs it."""

import functools
from unittest import TestCase, mock

import django
from django.conf import settings
from django.contrib import messages
from django.contrib.messages.storage import default_storage
from django.contrib.sessions.backends.base import SessionBase
from django.contrib.sessions.backends.signed_cookies import SessionStore
from django.core.handlers.asgi import ASGIRequest
from django.core.handlers.wsgi import WSGIRequest
from django.db import connection, transaction
from django.http import QueryDict
from django.middleware.cache import FetchFromCacheMiddleware
from django.template import Context, Template
from django.test import RequestFactory
from django.urls import include, path

settings.configure(
    SECRET_KEY="secret",
    INSTALLED_APPS=["tidegate.django"],
    ROOT_URLCONF=__name__,
    DATABASES={
        "default": {
            "ENGINE": "django.db.backends.sqlite3",
            "NAME": ":memory:",
            "ATOMIC_REQUESTS": True,
        }
    },
    TEMPLATES=[{"BACKEND": "django.template.backends.django.DjangoTemplates"}],
    REST_FRAMEWORK={"UNAUTHENTICATED_USER": None},
)
django.setup()

from rest_framework.request import Request  # noqa: E402 - needs the settings

from tidegate._internal.private_names import warn_about_private_name  # noqa: E402
from tidegate.django import atomic_requests, internals, stream  # noqa: E402

urlpatterns = [path("live/", include("tidegate.django.urls"))]


def forget_checks():
    warn_about_private_name.cache_clear()
    internals.check_internals.cache_clear()
    atomic_requests._check_frames.cache_clear()


def render_block(request):
    return Template('{% live "news" %}{% endlive %}').render(Context({"request": request}))


def open_stream():
    return stream(RequestFactory().get("/"), None)


def connect():
    """Open a new connection, as a request does. Closing ignores a database in memory."""
    fresh = connection.copy()
    fresh.ensure_connection()
    fresh.connection.close()


def instrument(owner, name):
    original = getattr(owner, name)

    @functools.wraps(original)
    def traced(*args, **kwargs):
        return original(*args, **kwargs)

    return mock.patch.object(owner, name, traced)


def rename_attribute(owner, name):
    """Make the instances store `name` under another name, and hide it."""

    def hide(_self):
        raise AttributeError(name)

    def store(self, value):
        vars(self)["_renamed"] = value

    return mock.patch.object(owner, name, property(hide, store), create=True)


class PrivateNames(TestCase):
    def setUp(self):
        forget_checks()

    def assert_warns_once(self, name, action):
        forget_checks()
        with self.assertLogs("tidegate.live") as logs:
            action()
            action()
        assert sum(f"no longer uses {name}," in line for line in logs.output) == 1, logs.output

    def test_this_release_logs_nothing_also_under_instrumentation(self):
        class OwnRequest(Request):
            pass

        with (
            instrument(transaction.Atomic, "__enter__"),
            instrument(FetchFromCacheMiddleware, "process_request"),
            instrument(WSGIRequest, "__init__"),
            self.assertNoLogs("tidegate.live"),
        ):
            connect()
            open_stream()
            render_block(OwnRequest(RequestFactory().get("/")))

    def test_the_probes_send_no_signal_and_open_no_database(self):
        with (
            mock.patch("django.dispatch.Signal.send") as send,
            mock.patch.object(type(connection.copy()), "connect") as open_database,
        ):
            internals.check_internals()
            atomic_requests._check_frames()
        send.assert_not_called()
        open_database.assert_not_called()

    def test_a_project_with_only_streams_learns_of_each_change(self):
        no_form = property(lambda _self: QueryDict())
        changes = [
            ("_cache_update_cache", mock.patch.object(FetchFromCacheMiddleware, "process_request")),
            ("_messages", mock.patch.object(internals, "get_messages")),
            ("_post", mock.patch.object(WSGIRequest, "POST", no_form)),
            ("_post", mock.patch.object(ASGIRequest, "POST", no_form)),
            ("CSRF_COOKIE_NEEDS_UPDATE", mock.patch.object(internals, "get_token")),
            ("_session_cache", rename_attribute(SessionBase, "_session_cache")),
            ("_session_key", mock.patch.object(SessionBase, "session_key", None)),
            ("_session_expiry", mock.patch.object(SessionStore, "set_expiry")),
        ]
        for name, change in changes:
            with self.subTest(name), change:
                self.assert_warns_once(name, open_stream)

    def test_atomic_without_the_frame_of_contextlib(self):
        def decorate(self, view):
            def run(request):
                with self:
                    return view(request)

            return run

        with mock.patch.object(transaction.Atomic, "__call__", decorate):
            self.assert_warns_once("the frame of contextlib in atomic()", connect)

    def test_rest_framework_renames_its_request(self):
        request = Request(RequestFactory().get("/"))
        request.wrapped = vars(request).pop("_request")

        def forward(self, name):
            return getattr(self.wrapped, name)

        with mock.patch.object(Request, "__getattr__", forward):
            self.assert_warns_once("Request._request", lambda: stream(request, None))

    def test_middleware_sees_what_a_block_does_to_a_wrapped_request(self):
        plain = RequestFactory().get("/", headers={"Tidegate-Refresh": "1"})
        plain.session = SessionStore()
        plain._messages = default_storage(plain)
        plain._cache_update_cache = True
        list(messages.get_messages(plain))  # as a template does
        render_block(Request(plain))
        assert not plain._cache_update_cache
        assert not messages.get_messages(plain).used
