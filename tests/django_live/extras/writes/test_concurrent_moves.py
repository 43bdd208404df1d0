"""Another transaction moves a watched row during a write. Run by test_writes.py."""

import threading
from contextlib import contextmanager
from unittest import mock

from django.db import connection, transaction
from django.test import TransactionTestCase, tag

from tidegate.django import suppress
from tidegate.testing import capture_published
from writes.models import Board, Bug, Card, Comment, Device, Rack, Team
from writes.support import create_board, execute, publishes, start_thread


def is_blocking():
    """Return whether another connection waits for a row lock."""
    with connection.cursor() as cursor:
        cursor.execute(
            "SELECT count(*) FROM pg_locks WHERE pg_backend_pid() = ANY(pg_blocking_pids(pid))"
            if connection.vendor == "postgresql"
            else "SHOW GLOBAL STATUS LIKE 'Innodb_row_lock_current_waits'"
        )
        return int(cursor.fetchone()[-1]) > 0


@contextmanager
def uncommitted(write, then=lambda: None):
    """Write in another transaction, which commits when the block waits for it or has ended."""
    written, ended = threading.Event(), threading.Event()

    def hold():
        with suppress(), transaction.atomic():
            try:
                write()
            finally:
                written.set()
            while not is_blocking() and not ended.wait(0.01):
                pass
            then()

    join = start_thread(hold)
    assert written.wait(60)
    try:
        yield
    finally:
        ended.set()
        join()


@tag("postgresql", "mysql")  # SQLite has one writer at a time
class ConcurrentMoves(TransactionTestCase):
    def setUp(self):
        self.board, self.other = create_board(None), create_board(None)
        self.bug = Bug.objects.create(board=self.board)

    def move_card(self):
        Card.objects.update(board=self.other)

    def raise_severity(self):
        Bug.objects.update(severity=1)

    def test_subclass_delete_reaches_the_new_channel(self):
        expected = [f"bugs:{board.team_id}:0 bug.deleted" for board in (self.board, self.other)]
        with publishes(*expected), uncommitted(self.move_card):
            self.bug.delete()

    def test_subclass_move_does_not_wait_for_its_base_row(self):
        expected = [f"bugs:{self.board.team_id}:{n} bug.updated" for n in (0, 1)]
        with publishes(*expected), uncommitted(self.move_card):
            self.raise_severity()

    def test_each_table_of_an_update_commits_alone(self):
        """save() writes the tables in the opposite order, so one transaction would deadlock."""
        with uncommitted(self.move_card, then=self.raise_severity):
            Bug.objects.update(severity=2, points=1)
        assert Bug.objects.values_list("severity", "points").get() == (1, 1)

    def add_comment(self):
        Comment.objects.create(card_id=self.bug.pk)
        connection.check_constraints()  # locks the card's key

    @tag("postgresql")
    def test_save_of_a_new_unique_value_upgrades_no_lock(self):
        card = Card.objects.get()
        card.slug = "new"
        with uncommitted(self.add_comment, then=self.move_card):
            card.save()
        assert Card.objects.get().slug == "new"

    @tag("postgresql")
    def test_save_of_the_same_unique_value_does_not_wait_for_a_child(self):
        with uncommitted(self.add_comment):
            Card.objects.get().save()
            assert not Comment.objects.exists()

    def test_nullable_cascade_reaches_the_new_channel(self):
        with capture_published() as events, uncommitted(self.raise_severity):
            self.board.delete()
        found = [(event.channel, event.type) for event in events]
        assert (f"bugs:{self.board.team_id}:1", "bug.deleted") in found, found

    def test_undeclared_cascade_reads_its_rows_without_a_lock(self):
        execute(
            "ALTER TABLE writes_device ADD CONSTRAINT in_rack "
            "FOREIGN KEY (rack_id) REFERENCES writes_rack (id) ON DELETE CASCADE"
        )
        self.addCleanup(execute, "ALTER TABLE writes_device DROP CONSTRAINT in_rack")
        device = Device.objects.create(rack=Rack.objects.create(room=1))
        with (
            publishes("device:1:0 device.deleted"),
            uncommitted(lambda: Device.objects.update(owner=2)),
        ):
            device.rack.delete()

    def test_row_moves_between_the_reads_of_a_parent_move(self):
        def interrupt(run, sql, *arguments):
            if sql.startswith("UPDATE") and "writes_board" in sql:
                start_thread(self.raise_severity)()
            return run(sql, *arguments)

        old, self.board.team = self.board.team_id, Team.objects.create()
        theirs = f"bugs:{old}:0 bug.updated", f"bugs:{old}:1 bug.updated"
        ours = f"bugs:{old}:1 bug.updated", f"bugs:{self.board.team_id}:1 bug.updated"
        with publishes(*theirs, *ours), connection.execute_wrapper(interrupt):
            self.board.save()


@tag("mysql")
class RepeatableRead(TransactionTestCase):
    """Plain reads see the snapshot of the transaction's first query."""

    def setUp(self):
        self.addCleanup(connection.close)
        self.enterContext(
            mock.patch.dict(connection.settings_dict["OPTIONS"], isolation_level="repeatable read")
        )
        connection.close()
        self.card = Card.objects.create(board=create_board(1))

    @contextmanager
    def after_snapshot(self, write):
        """Run the block in a transaction that does not see what `write` commits."""
        with transaction.atomic():
            assert Board.objects.count() == 1
            start_thread(suppress()(write))()
            assert Board.objects.count() == 1
            yield

    def create_other_board(self):
        Board.objects.create(pk=999, team=Team.objects.create(pk=999, owner=7))

    def test_insert_under_a_new_parent(self):
        with publishes("owner:7 card.created"), self.after_snapshot(self.create_other_board):
            Card.objects.create(board_id=999)

    def test_move_to_a_new_parent(self):
        with (
            publishes("owner:1 card.updated", "owner:7 card.updated"),
            self.after_snapshot(self.create_other_board),
        ):
            Card.objects.update(board_id=999)

    def test_move_of_the_parent_to_a_new_ancestor(self):
        with (
            publishes("owner:1 card.updated", "owner:7 card.updated"),
            self.after_snapshot(self.create_other_board),
        ):
            Board.objects.filter(pk=self.card.board_id).update(team_id=999)

    def test_delete_of_a_row_that_moved_to_a_new_parent(self):
        with (
            publishes("owner:7 card.deleted"),
            self.after_snapshot(lambda: Card.objects.update(board=create_board(7))),
        ):
            self.card.delete()

    def test_delete_of_a_subclass_whose_base_row_moved(self):
        bug, team = Bug.objects.create(), self.card.board.team_id
        with (
            publishes(f"bugs:{team}:0 bug.deleted", "owner:1 card.deleted"),
            self.after_snapshot(lambda: Card.objects.update(board=self.card.board)),
        ):
            bug.delete()

    def test_parents_in_the_snapshot_are_not_locked(self):
        def lock_parents():
            with transaction.atomic():
                for model in Board, Team:
                    assert model.objects.select_for_update(nowait=True)

        Card.objects.create(board=create_board(None))
        Card.objects.create(board=Board.objects.create())
        with transaction.atomic():
            Card.objects.update(lane=1)
            for card in Card.objects.all():  # MySQL plans a query for one row differently
                Card.objects.filter(pk=card.pk).update(lane=2)
            start_thread(lock_parents)()
