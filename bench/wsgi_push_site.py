"""The Django site of `bench.wsgi_push`. Running it creates its tables, and prints a login."""

# ruff: noqa: E402 - Django's modules need the settings

from __future__ import annotations

import os
import time
from types import SimpleNamespace
from typing import Any
from urllib.parse import urlsplit

from django.conf import settings
from django.core.wsgi import get_wsgi_application

_url = urlsplit(os.environ["BENCH_DATABASE"])
_database = {"NAME": _url.path[1:], "USER": _url.username, "HOST": _url.hostname, "PORT": _url.port}
settings.configure(
    SECRET_KEY="benchmark",
    ALLOWED_HOSTS=["127.0.0.1"],
    ROOT_URLCONF=__name__,
    INSTALLED_APPS=[
        "django.contrib.auth",
        "django.contrib.contenttypes",
        "django.contrib.sessions",
        "tidegate.django",
    ],
    MIDDLEWARE=[
        "django.contrib.sessions.middleware.SessionMiddleware",
        "django.contrib.auth.middleware.AuthenticationMiddleware",
    ],
    DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", **_database}},
    TIDEGATE={"WSGI_PUSH": os.environ.get("BENCH_MODE") == "push", "WSGI_MAX_STREAMS": None},
)
application = get_wsgi_application()

from django.contrib.auth.decorators import login_required
from django.db import transaction
from django.http import HttpResponse
from django.urls import include, path

from tidegate.django import publish


def commit(_request: Any) -> Any:
    """Publish the time just before the transaction's only write and its commit."""
    with transaction.atomic():
        publish("news", "tick", {"sent": time.time()})
    return HttpResponse()


urlpatterns = [
    path("pid", lambda _: HttpResponse(str(os.getpid()))),
    path("page", login_required(lambda request: HttpResponse(request.user.username))),
    path("commit", commit),
    path("live/", include("tidegate.django.urls")),
]


def main() -> None:
    """Print the session's cookie and the stream's query."""
    from django.contrib.auth.models import User  # noqa: PLC0415
    from django.core.management import call_command  # noqa: PLC0415
    from django.test import Client  # noqa: PLC0415

    from tidegate.django.signing import sign_channel  # noqa: PLC0415

    call_command("migrate", verbosity=0, skip_checks=True)
    client = Client()
    client.force_login(User.objects.create_user("ada"))
    signed = ".".join(sign_channel(SimpleNamespace(session=client.session), "news"))
    print(f"sessionid={client.session.session_key} signed={signed}")


if __name__ == "__main__":
    main()
