"""Starts Django in a twin's process. The unwatched twin never imports Tidegate."""

import json
import logging
import sys
from contextlib import nullcontext
from urllib.parse import urlsplit

import django
from django.conf import settings
from django.core.management import call_command


def start(url, *, watched, apps=(), **options):
    target = urlsplit(url)
    if target.scheme == "sqlite":
        database = {"ENGINE": "django.db.backends.sqlite3", "NAME": target.path[1:]}
    else:
        database = {"ENGINE": "django.db.backends.postgresql", "NAME": target.path[1:]}
        database |= {"HOST": target.hostname, "PORT": target.port, "USER": target.username}
    contrib = [f"django.contrib.{name}" for name in ("auth", "contenttypes", "staticfiles")]
    settings.configure(
        SECRET_KEY="for-tests-only",
        ALLOWED_HOSTS=["testserver"],
        INSTALLED_APPS=[*contrib, *apps, "shop", *["tidegate.django"] * watched],
        DATABASES={"default": database},
        DEFAULT_AUTO_FIELD="django.db.models.AutoField",
        STATIC_URL="/static/",
        TEMPLATES=[
            {"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True}
        ],
        TIME_ZONE="UTC",
        # Without migrations, syncdb creates the tables in the order of their foreign keys.
        MIGRATION_MODULES=dict.fromkeys(["auth", "contenttypes", "pghistory"]),
        PGHISTORY_INSTALL_CONTEXT_FUNC_ON_MIGRATE=True,
        **options,
    )
    django.setup()
    call_command("migrate", run_syncdb=True, verbosity=0)
    if watched:
        from shop.models import Order
        from tidegate.django import broadcasts

        broadcasts("user:{owner}", fields=["total", "changed"])(Order)


def report(scenario, *, watched):
    """Run a scenario, and print its result with the events and the warnings of Tidegate."""
    warnings, capture = [], nullcontext([])
    if watched:
        from tidegate.testing import capture_published

        capture, handler = capture_published(), logging.Handler(logging.WARNING)
        handler.emit = lambda record: warnings.append(handler.format(record))
        logging.getLogger("tidegate").addHandler(handler)
    with capture as events:
        result = scenario()
    json.dump({"result": result, "events": events, "warnings": warnings}, sys.stdout, default=str)
