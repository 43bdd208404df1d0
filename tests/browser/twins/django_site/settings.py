from urllib.parse import urlsplit

from tests.browser.twins import common

_url = urlsplit(common.SETUP["database_url"])
if _url.scheme == "sqlite":
    _database = {"ENGINE": "django.db.backends.sqlite3", "NAME": _url.path[1:]}
else:
    _database = {
        "ENGINE": "django.db.backends.postgresql",
        "NAME": _url.path[1:],
        "USER": _url.username,
        "HOST": _url.hostname,
        "PORT": _url.port,
    }
DATABASES = {"default": _database | {"ATOMIC_REQUESTS": common.SETUP["atomic"]}}
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"

ALLOWED_HOSTS = ["127.0.0.1"]
SECRET_KEY = common.SECRET
ROOT_URLCONF = f"{__package__}.views"
INSTALLED_APPS = [
    "django.contrib.auth",
    "django.contrib.contenttypes",
    "django.contrib.sessions",
    "django.contrib.messages",
    __package__,
]
if common.IS_LIVE:
    INSTALLED_APPS.append("tidegate.django")
if common.SETUP["push"]:
    TIDEGATE = {"WSGI_PUSH": True}  # in the twin too, which ignores it
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.middleware.csrf.CsrfViewMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
    "django.contrib.messages.middleware.MessageMiddleware",
    f"{__package__}.views.delay_refresh",
]

SESSION_ENGINE = f"django.contrib.sessions.backends.{common.SETUP['sessions']}"
SESSION_COOKIE_AGE = common.SESSION_SECONDS
SESSION_SAVE_EVERY_REQUEST = common.SETUP["sliding"]

_pages = common.build_templates('live "notes"', 'live "hits"')
TEMPLATES = [
    {
        "BACKEND": "django.template.backends.django.DjangoTemplates",
        "OPTIONS": {
            "loaders": [("django.template.loaders.locmem.Loader", _pages)],
            "context_processors": ["django.contrib.messages.context_processors.messages"],
        },
    }
]
