"""The Django app: live updates from models to templates. Add it to ``INSTALLED_APPS``.

Every ``manage.py`` command imports the app, its URLs and its template tag. So they import
SQLAlchemy, the bus and the gateway only inside the functions that need them.
"""

from tidegate._internal.extras import needs_extra

with needs_extra("django"):
    import django as _django

if _django.VERSION < (5, 2):
    from django.core.exceptions import ImproperlyConfigured

    raise ImproperlyConfigured(
        f"Tidegate needs Django 5.2 or later, but this is Django {_django.__version__}. Upgrade "
        'Django, or remove "tidegate.django" from INSTALLED_APPS.'
    )

from tidegate.capture.suppression import suppress
from tidegate.django.api import EventStreamRenderer, get_gateway, stream
from tidegate.django.broadcasting import broadcasts
from tidegate.django.publishing import publish
from tidegate.queries.declaration import bind, query

__all__ = [
    "EventStreamRenderer",
    "bind",
    "broadcasts",
    "get_gateway",
    "publish",
    "query",
    "stream",
    "suppress",
]

del _django
