"""Tidegate's URL has the TLS options that a Django backend gives its driver."""

import subprocess
import sys

BACKEND = """
from django.db.backends.{vendor} import base

class DatabaseWrapper(base.DatabaseWrapper):
    def get_connection_params(self):
        added = self.settings_dict.get("ADDED", {{}})
        return super().get_connection_params() | added
"""

SITE = """
import django, pymysql, sqlalchemy as sa
from django.conf import settings

pymysql.install_as_MySQLdb()
login = {"NAME": "shop", "HOST": "127.0.0.1", "USER": "app", "PASSWORD": "fixed"}
others = {"password": "expiring", "options": "-c search_path=tenant"}
databases = {
    "default": {
        "ENGINE": "own_postgresql",
        "OPTIONS": {"sslmode": "disable", "application_name": "shop"},
        "ADDED": {"sslmode": "verify-full", "sslrootcert": "ca.pem", **others},
    },
    "unnamed": {"ENGINE": "own_postgresql", "NAME": "", "OPTIONS": {"sslmode": "require"}},
    "files": {"ENGINE": "own_mysql", "ADDED": {"ssl": {"ca": "ca.pem"}, **others}},
    "unverified": {"ENGINE": "own_mysql", "ADDED": {"ssl": {"check_hostname": False}}},
    "plain": {"ENGINE": "own_mysql"},
}
settings.configure(DATABASES={alias: login | given for alias, given in databases.items()})
django.setup()
from django.db import connections
from tidegate.django.databases import build_url

urls = {alias: sa.make_url(build_url(connections[alias])) for alias in databases}
assert {url.password for url in urls.values()} == {"fixed"}
queries = {alias: dict(url.query) for alias, url in urls.items()}
assert queries == {
    "default": {"sslmode": "verify-full", "sslrootcert": "ca.pem", "application_name": "shop"},
    "unnamed": {"sslmode": "require"},
    "files": {"ssl_ca": "ca.pem"},
    "unverified": {"ssl_mode": "REQUIRED"},
    "plain": {},
}, queries
"""


def test_only_the_tls_options_of_a_custom_backend_apply(tmp_path):
    for vendor in "postgresql", "mysql":
        (tmp_path / f"own_{vendor}").mkdir()
        (tmp_path / f"own_{vendor}/base.py").write_text(BACKEND.format(vendor=vendor))
    command = [sys.executable, "-c", SITE]
    finished = subprocess.run(
        command, cwd=tmp_path, capture_output=True, text=True, timeout=100, check=False
    )
    assert finished.returncode == 0, finished.stderr
