"""Django's connections in handlers, callbacks and answers."""

import sys

from tests.support.manual import ROOT, run


def test_connections_are_returned_and_replaced(postgres_url):
    command = [sys.executable, "-m", "unittest", "tests.recovery.django_connection_cases"]
    run(command, ROOT, DATABASE_URL=postgres_url)
