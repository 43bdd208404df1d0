"""Helpers that the write tests share."""

import threading
from collections import Counter
from contextlib import contextmanager

from django.db import connection, connections

from tidegate.capture.misses import read_metrics
from tidegate.testing import capture_published
from writes.models import Board, Team


@contextmanager
def publishes(*expected):
    with capture_published() as events:
        yield events
    found = Counter(f"{event.channel} {event.type}" for event in events)
    assert found == Counter(expected), found


@contextmanager
def collect_misses():
    """Yield a set that afterwards has the cause of each miss that the block reported."""
    before, found = Counter(read_metrics()["capture_misses"]), set()
    yield found
    found.update(cause for _, cause in Counter(read_metrics()["capture_misses"]) - before)


def create_board(owner):
    return Board.objects.create(team=Team.objects.create(owner=owner))


def upsert(rows, *fields, unique=("slug",)):
    target = connection.features.supports_update_conflicts_with_target
    return type(rows[0]).objects.bulk_create(
        rows, update_conflicts=True, update_fields=fields, unique_fields=unique if target else None
    )


def execute(sql):
    with connection.cursor() as cursor:
        cursor.execute(sql)


def start_thread(work, *arguments):
    def run():
        try:
            work(*arguments)
        except BaseException as error:  # noqa: BLE001 - raised again by join
            errors.append(error)
        finally:
            connections.close_all()

    def join():
        thread.join(120)
        assert not thread.is_alive()
        for error in errors:
            raise error

    errors, thread = [], threading.Thread(target=run)
    thread.start()
    return join
