"""Per-user streams behind Django's login. See docs/guides/django-gateway.md."""

import os

from django.core.asgi import get_asgi_application
from live import gateway

from tidegate.integrations.django import StreamMiddleware

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "settings")
application = StreamMiddleware(get_asgi_application(), gateway)
