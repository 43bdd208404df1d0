"""Imitates Windows: Tidegate's modules see its platform name, and none of the POSIX names.

The standard library and other packages still run as on the real system. This is the quick
check; `make test-windows` runs tests/wine on Windows CPython.
"""

import subprocess
import sys

import pytest

from tests.live.helpers import sync_url
from tests.live.minimal_apps import FASTAPI, FLASK, UNNEEDED

pytestmark = pytest.mark.slow

IMITATION = """
import builtins, re, sys

HIDDEN = {
    "os": "O_(CLOEXEC|NONBLOCK|NOFOLLOW|DIRECTORY)|.*fork|gete?[ug]id|killpg|f?statvfs|f?chown",
    "select": "(?i)e?poll.*",
    "selectors": "(Poll|Epoll)Selector",
    "signal": "SIG(PIPE|HUP|QUIT|KILL|USR.|CHLD|STOP|CONT|ALRM)",
    "socket": "AF_UNIX|MSG_DONTWAIT|TCP_INFO|SOCK_NONBLOCK|SO_REUSEPORT",
    "sys": "abiflags",
}
CHANGED = {("sys", "platform"): "win32", ("os", "name"): "nt"}

class Imitated:
    def __init__(self, module):
        self._module = module

    def __getattr__(self, name):
        if re.fullmatch(HIDDEN[self._module.__name__], name):
            raise AttributeError(name)
        return CHANGED.get((self._module.__name__, name)) or getattr(self._module, name)

def import_module(name, globals=None, *args, real=builtins.__import__, **options):
    is_tidegate = (globals or {}).get("__name__", "").startswith("tidegate")
    if is_tidegate and name in ("fcntl", "termios", "resource", "pwd", "grp", "uvloop"):
        raise ModuleNotFoundError(name, name=name)
    module = real(name, globals, *args, **options)
    return Imitated(module) if is_tidegate and name in HIDDEN else module

builtins.__import__ = import_module
"""
DJANGO = """
import asyncio, django
from django.conf import settings
from django.core.management import call_command
from django.urls import include, path

settings.configure(
    SECRET_KEY="test",
    ROOT_URLCONF=__name__,
    INSTALLED_APPS=["tidegate.django"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": sys.argv[1]}},
)
django.setup()
urlpatterns = [path("live/", include("tidegate.django.urls"))]
call_command("migrate", skip_checks=False)

from tidegate.django import publish
from tidegate.django.service import ProjectService

publish("news", "headline")
asyncio.run(ProjectService().flush())
print(django.db.connection.cursor().execute("SELECT count(*) FROM tidegate_outbox").fetchone()[0])
"""
PUBLISHER = """
from tidegate.client import SyncPublisher

with SyncPublisher(broker=sys.argv[1]) as publisher:
    print(type(publisher.publish("room:7", "said", "hello")).__name__)
"""
ONLY_LIVE_EXTRA = f"sys.modules.update(dict.fromkeys({UNNEEDED.split()}))"
COMMANDS = "from tidegate.cli.app import run; print(*(run(line.split()) for line in sys.argv[1:]))"

on_both = pytest.mark.parametrize("database_url", ["sqlite", "postgresql"], indirect=True)


def run_on_windows(program, *arguments):
    command = [sys.executable, "-c", IMITATION + program, *arguments]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 0, done.stderr
    return done


@on_both
@pytest.mark.parametrize("program", [FASTAPI, FLASK], ids=["fastapi", "flask"])
def test_live_runs(database_url, program):
    url = sync_url(database_url).render_as_string(hide_password=False)
    assert "Traceback" not in run_on_windows(ONLY_LIVE_EXTRA + program, url).stderr


def test_the_django_app_migrates_publishes_and_relays(tmp_path):
    assert run_on_windows(ONLY_LIVE_EXTRA + DJANGO, tmp_path / "app.db").stdout.endswith("\n0\n")


@on_both
def test_database_commands_run(database_url):
    commands = [f"{command} --url {database_url}" for command in ("db upgrade", "outbox status")]
    assert run_on_windows(COMMANDS, *commands, "db sql --dialect mysql").stdout.endswith("0 0 0\n")


def test_sync_publisher_publishes(redis_url):
    assert run_on_windows(PUBLISHER, redis_url).stdout == "Published\n"


def test_the_default_history_stays_in_memory(tmp_path):
    done = run_on_windows(FASTAPI, f"sqlite:///{tmp_path}/app.db")
    assert "History stays in memory" in done.stderr
    assert "the automatic history file needs" in done.stderr
    assert "use memory:, SQLite, " in done.stderr  # an explicit SQLite broker runs on Windows
    assert not list(tmp_path.glob("*-history"))


def test_posix_commands_refuse(tmp_path):
    commands = [
        "serve --dev --port 0 --workers 2",
        f"serve --dev --port 0 --pid-file {tmp_path}/pid",
        f"drain --pid-file {tmp_path}/pid",
        "pipe --url http://127.0.0.1:1 news -- true",
        "publish --url http://127.0.0.1:1 news --stdin",
    ]
    done = run_on_windows(COMMANDS, *commands)
    assert done.stderr.count("does not run on Windows") == len(commands), done.stderr
    assert "0" not in done.stdout.split()
