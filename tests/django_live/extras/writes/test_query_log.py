"""HIDE_SQL, and what assertNumQueries counts. Run by test_writes.py."""

import threading
from contextlib import nullcontext
from unittest import mock

import pytest
from django.db import IntegrityError, OperationalError, connection, connections, transaction
from django.test import TestCase, TransactionTestCase, override_settings, tag
from django.test.utils import CaptureQueriesContext

from tidegate.django import publish, suppress
from tidegate.testing import capture_published
from writes.models import Board, Bug, Card, Comment, Epic, Label, Log, Team

hides_sql = override_settings(TIDEGATE={"HIDE_SQL": True})


def write_in_every_way():
    board = Board.objects.create(team=Team.objects.create(owner=1))
    card = Card.objects.create(board=board, lane=1, slug="a")
    Comment.objects.create(card=card)
    card.lane = 2
    card.save()
    card.labels.add(Label.objects.create())
    Card.objects.bulk_create([Card(lane=3), Card(lane=4)])
    Card.objects.update(lane=5)
    Team.objects.update(owner=2)
    Bug.objects.create(board=board)
    Epic.objects.create(lane=6)
    Epic.objects.update(size=1, points=1)  # two tables
    with pytest.raises(IntegrityError), transaction.atomic():
        Card.objects.create(slug="a")
    if not connection.in_atomic_block:
        with pytest.raises(IntegrityError):
            Card.objects.create(slug="a")
    board.team.delete()
    Card.objects.all().delete()


def list_verbs(context):
    """Return the first word of each statement that Django logs for the writes."""
    with context, CaptureQueriesContext(connection) as queries:
        write_in_every_way()
    return [query["sql"].split()[0] for query in queries]


def assert_only_the_applications_statements_are_logged():
    unwatched = list_verbs(suppress())
    with capture_published() as visible_events:
        assert len(list_verbs(nullcontext())) > len(unwatched)
    with capture_published() as hidden_events:
        assert list_verbs(hides_sql) == unwatched
    assert visible_events
    assert sorted(event.type for event in hidden_events) == sorted(
        event.type for event in visible_events
    )


def pass_through(execute, *arguments):
    return execute(*arguments)


class InATransaction(TestCase):
    def test_watched_writes(self):
        assert_only_the_applications_statements_are_logged()

    @tag("sqlite")
    def test_another_thread_that_shares_the_connection_is_still_logged(self):
        shared = connections["default"]
        shared.inc_thread_sharing()
        self.addCleanup(shared.dec_thread_sharing)

        def read():
            connections["default"] = shared
            Log.objects.count()

        def read_meanwhile(execute, sql, *arguments):
            if sql.startswith("INSERT") and "tidegate_outbox" in sql:
                (thread := threading.Thread(target=read)).start()
                thread.join(60)
            return execute(sql, *arguments)

        with hides_sql, connection.execute_wrapper(read_meanwhile), self.assertNumQueries(2):
            Card.objects.create(lane=1)


class InAutocommit(TransactionTestCase):
    def test_watched_writes(self):
        assert_only_the_applications_statements_are_logged()

    def test_beside_an_execute_wrapper(self):
        with connection.execute_wrapper(pass_through):
            assert_only_the_applications_statements_are_logged()

    def test_a_failed_write_is_logged_once_without_the_setting(self):
        Card.objects.create(slug="a")
        logs = []
        for wrapping in nullcontext(), connection.execute_wrapper(pass_through):
            with (
                wrapping,
                CaptureQueriesContext(connection) as queries,
                pytest.raises(IntegrityError),
            ):
                Card.objects.create(slug="a")
            logs.append([query["sql"] for query in queries])
        without_wrapper, with_wrapper = logs
        assert with_wrapper == without_wrapper

    def test_a_wrappers_response_to_a_failed_write_is_logged(self):
        def note_failure(execute, *arguments):
            try:
                return execute(*arguments)
            except IntegrityError:
                Log.objects.create()
                raise

        Card.objects.create(slug="a")
        with (
            hides_sql,
            connection.execute_wrapper(note_failure),
            self.assertNumQueries(2),
            pytest.raises(IntegrityError),
        ):
            Card.objects.create(slug="a")

    @tag("sqlite")
    def test_a_write_whose_begin_failed_is_logged(self):
        def retry(execute, *arguments):
            try:
                return execute(*arguments)
            except OperationalError:
                return execute(*arguments)

        begin, attempts = connections["default"]._start_transaction_under_autocommit, []

        def fail_once():
            attempts.append(1)
            if len(attempts) == 1:
                raise OperationalError("database is locked")
            begin()

        with (
            mock.patch.object(connection, "_start_transaction_under_autocommit", fail_once),
            hides_sql,
            connection.execute_wrapper(retry),
            self.assertNumQueries(1),
        ):
            Card.objects.create(lane=1)
        assert len(attempts) == 2

    def test_the_applications_commit_callback_is_logged(self):
        def pre_save(instance, add):
            transaction.on_commit(Log.objects.create)
            return 1

        for context in suppress(), hides_sql:
            with (
                mock.patch.object(Card._meta.get_field("points"), "pre_save", pre_save),
                context,
                CaptureQueriesContext(connection) as queries,
            ):
                Card.objects.create(lane=1)
            assert len(queries) == 1 + Log.objects.count() > 1
            Log.objects.all().delete()

    def test_publish(self):
        with hides_sql, capture_published() as events, self.assertNumQueries(0):
            publish("lane:1", "card.pinned")
        assert [event.type for event in events] == ["card.pinned"]

    def test_the_logger_still_shows_the_statements(self):
        with (
            hides_sql,
            self.assertLogs("django.db.backends", "DEBUG") as logs,
            self.assertNumQueries(1),
        ):
            Card.objects.create(lane=1)
        assert any("tidegate_outbox" in line for line in logs.output)
