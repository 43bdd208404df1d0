"""A Django REST framework API with simplejwt, and the guide's CORS settings."""

import os
from datetime import timedelta

from tests.support.manual import ROOT, fences

[_cors] = [
    fence for fence in fences(ROOT / "docs/guides/browser-client.md") if fence.name == "settings.py"
]
exec(_cors.text.replace("https://app.example.com", os.environ["PAGE_ORIGIN"]))

SECRET_KEY = "for tests only, and long enough for HS256"
ALLOWED_HOSTS = ["127.0.0.1"]
ROOT_URLCONF = "tests.browser.token_api.urls"
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "tidegate.django"]
MIDDLEWARE = ["corsheaders.middleware.CorsMiddleware"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": os.environ["DATABASE"]}}
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
REST_FRAMEWORK = {
    "DEFAULT_AUTHENTICATION_CLASSES": ["rest_framework_simplejwt.authentication.JWTAuthentication"],
    "DEFAULT_PERMISSION_CLASSES": ["rest_framework.permissions.IsAuthenticated"],
}
SIMPLE_JWT = {
    "ACCESS_TOKEN_LIFETIME": timedelta(seconds=int(os.environ.get("TOKEN_SECONDS", "8"))),
    "ROTATE_REFRESH_TOKENS": True,
}
TIDEGATE = {"MAX_AGE": 2, "POLL_INTERVAL": 0.5, "WSGI_PUSH": "PUSH" in os.environ}
