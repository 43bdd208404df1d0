"""Readers and writers for a running Django project."""

from tests.support.servers import open_stream

WRITE = """
from django.db import connection
from tidegate.django import publish
publish("news", "said")
publish("news", "said")
for table in "tidegate_outbox", "tidegate_outbox_history":
    connection.cursor().execute(f"UPDATE {table} SET created_at = '2020-01-01 00:00:00'")
"""


def connect(url, client, path, *headers):
    return open_stream(
        url.address, path, f"Cookie: sessionid={client.cookies['sessionid']}", *headers
    )
