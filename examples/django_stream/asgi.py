"""Per-user streams behind Django's login. See docs/guides/gateway.md.

From this directory:

    pip install '../..[server]' django
    python manage.py migrate
    python manage.py createsuperuser
    uvicorn asgi:application   # open http://127.0.0.1:8000 in two tabs
"""

import os

from django.core.asgi import get_asgi_application
from live import gateway

from tidegate.integrations.django import StreamMiddleware

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "settings")
application = StreamMiddleware(get_asgi_application(), gateway)
