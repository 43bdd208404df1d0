"""The library, with harder models, a second database and a page with several blocks."""

from settings import *  # noqa: F403
from settings import DATABASES, INSTALLED_APPS

INSTALLED_APPS += ["edge"]
ROOT_URLCONF = "edge.urls"
DATABASES["archive"] = {
    "ENGINE": "django.db.backends.sqlite3",
    "NAME": "archive.db",
    "TEST": {"NAME": "test_archive.db", "DEPENDENCIES": []},
}
SILENCED_SYSTEM_CHECKS = ["tidegate.W006"]  # the archive is no tenant, so it shares the channels
