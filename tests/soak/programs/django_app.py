"""Sets Django up for `django_site`, on PostgreSQL or SQLite."""

import sqlalchemy as sa
from django.conf import settings
from django.core.management import call_command
from django.core.wsgi import get_wsgi_application
from django.db import connection

from tests.soak.programs.work import OUTBOX


def describe_database(url):
    if url.drivername == "sqlite":
        return {
            "ENGINE": "django.db.backends.sqlite3",
            "NAME": url.database,
            "OPTIONS": {"transaction_mode": "IMMEDIATE", "timeout": 20},
        }
    return {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": url.database,
        "USER": url.username,
        "HOST": url.host,
        "PORT": url.port,
        "CONN_MAX_AGE": 60,
    }


def create_app(options):
    settings.configure(
        SECRET_KEY="only for tests",
        ALLOWED_HOSTS=["127.0.0.1"],
        ROOT_URLCONF="tests.soak.programs.django_site",
        INSTALLED_APPS=["tidegate.django", "tests.soak.programs"],
        MIDDLEWARE=["django.middleware.common.CommonMiddleware"],
        TEMPLATES=[{"BACKEND": "django.template.backends.django.DjangoTemplates"}],
        DATABASES={"default": describe_database(sa.make_url(options["database"]))},
        TIDEGATE={"WSGI_PUSH": options["push"], "WSGI_MAX_STREAMS": None, "OPTIONS": OUTBOX},
    )
    app = get_wsgi_application()
    from tests.soak.programs.django_site import Item

    if options["is_steady"]:
        call_command("migrate", verbosity=0, skip_checks=True)
        with connection.schema_editor() as editor:
            editor.create_model(Item)
        connection.close()
    return app
