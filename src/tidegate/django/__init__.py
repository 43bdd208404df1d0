"""The Django app: live updates from models to templates. Add it to ``INSTALLED_APPS``."""

from tidegate.errors import MissingExtra

try:
    import django as _django
except ImportError as error:
    raise MissingExtra("django", "django") from error

from tidegate.django.broadcasting import broadcasts
from tidegate.django.publishing import publish
from tidegate.live.suppression import suppress

__all__ = ["broadcasts", "publish", "suppress"]

del _django
