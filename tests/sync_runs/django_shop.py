"""The module ``shop`` of the guide's Django example. Run it to create its tables."""

from types import SimpleNamespace

import django
from django.conf import settings
from django.core.management import call_command
from django.db import connection, models

from tests.sync_runs.common import SETUP, ask_model

__all__ = ["ask_model", "save_message"]

settings.configure(
    SECRET_KEY="only for tests",
    ALLOWED_HOSTS=["*"],
    ROOT_URLCONF="tests.sync_runs.django_urls",
    INSTALLED_APPS=["tidegate.django"],
    MIDDLEWARE=[
        "django.middleware.gzip.GZipMiddleware",
        "django.middleware.http.ConditionalGetMiddleware",
        "django.middleware.common.CommonMiddleware",
        f"{__name__}.log_in",
    ],
    DATABASES={"default": SETUP["database"]},
    TIDEGATE={"BROKER": SETUP["broker"], "RUNS": SETUP["runs"]},
)
django.setup()


class Message(models.Model):
    user = models.IntegerField()
    key = models.TextField()
    chat = models.TextField()
    data = models.JSONField()

    class Meta:
        app_label = "shop"


def log_in(get_response):
    def middleware(request):
        request.user = SimpleNamespace(
            pk=int(request.COOKIES.get("user", 7)), is_authenticated=True
        )
        return get_response(request)

    return middleware


def save_message(user, chat, message):
    Message.objects.update_or_create(
        user=user, chat=chat, key=message["id"], defaults={"data": message}
    )


def create_tables():
    with connection.schema_editor() as editor:
        editor.create_model(Message)


if __name__ == "__main__":
    call_command("migrate", verbosity=0)
    create_tables()
