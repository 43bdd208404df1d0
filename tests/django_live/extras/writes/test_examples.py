"""Each kind of write, and the events that it causes. Run by test_writes.py."""

import json
import threading
import tracemalloc
from contextlib import contextmanager, nullcontext
from importlib import import_module
from pathlib import Path
from unittest import mock

import pytest
from django.core import checks
from django.core.management import call_command
from django.db import (
    DatabaseError,
    IntegrityError,
    connection,
    connections,
    migrations,
    models,
    transaction,
)
from django.db.migrations.state import ProjectState
from django.db.models import Count, F, Window, signals
from django.db.models.functions import Lower, Random, RowNumber
from django.db.models.sql import UpdateQuery
from django.test import TestCase, TransactionTestCase, tag
from django.test.utils import CaptureQueriesContext, isolate_apps

from tidegate.capture.django import raw_sql
from tidegate.django import broadcasts, publish, suppress
from tidegate.errors import ConfigError, SchemaMismatch
from tidegate.testing import capture_published
from writes import models as app
from writes.models import (
    Album,
    Board,
    Bug,
    Card,
    Comment,
    Draft,
    Epic,
    Label,
    Log,
    Note,
    Probe,
    Region,
    Seat,
    Shelf,
    Site,
    Step,
    Sticker,
    Team,
)
from writes.support import collect_misses, create_board, execute, publishes, upsert


class Statements(TestCase):
    def test_update(self):
        card = Card.objects.create(lane=1, points=3)
        Card.objects.create(lane=2)
        with publishes("lane:1 card.updated") as events:
            assert Card.objects.filter(points=3).finish() == 1
            assert Card.objects.filter(points=3).finish() == Card.objects.none().finish() == 0
        assert events[0].data == {"id": card.pk, "points": 0}

    def test_a_channel_that_a_row_leaves_gets_only_its_key(self):
        card = Card.objects.create(lane=1)
        with publishes("lane:1 card.updated", "lane:2 card.updated") as events:
            Card.objects.update(lane=F("lane") + 1, points=5)
        assert [event.data for event in events] == [{"id": card.pk}, {"id": card.pk, "points": 5}]

    def test_a_random_condition_is_evaluated_once(self):
        Card.objects.bulk_create(Card(lane=lane) for lane in range(60))
        with capture_published() as events, collect_misses() as misses:
            count = Card.objects.alias(dice=Random()).filter(dice__lt=0.5).update(points=1)
        written = {f"lane:{card.lane}" for card in Card.objects.filter(points=1)}
        expected = (set(), {"condition"}) if connection.vendor == "mysql" else (written, set())
        assert ({event.channel for event in events}, misses) == expected
        assert count == len(written)

    def test_joins_and_aggregates(self):
        card = Card.objects.create(board=create_board(1))
        Comment.objects.create(card=card)
        Card.objects.create(board=create_board(2))
        with publishes("owner:1 card.updated"):
            Card.objects.annotate(n=Count("comment")).filter(n=1).update(points=1)
        with publishes(f"comments:{card.board.team_id} comment.deleted"):
            assert Comment.objects.filter(card__board__team__owner=1).delete()[0] == 1

    def test_a_new_primary_key(self):
        Note.objects.create(id="it's 100%")
        with publishes("notes:a:b note.deleted", "notes:a:b note.created") as events:
            Note.objects.update(id='"new\\')
        assert [event.data["id"] for event in events] == ["it's 100%", '"new\\']

    def test_a_computed_primary_key(self):
        Note.objects.create(id="a")
        is_known = connection.vendor != "mysql"
        expected = ["notes:a:b note.deleted", *["notes:a:b note.created"] * is_known]
        with publishes(*expected), collect_misses() as misses:
            Note.objects.update(id=Lower(models.Value("NEW")))
        assert misses == (set() if is_known else {"unknown_keys"})

    def test_conflicts(self):
        Card.objects.create(slug="a", lane=1)
        with publishes("lane:3 card.created"):
            cards = [Card(slug="a", lane=2), Card(slug="b", lane=3)]
            Card.objects.bulk_create(cards, ignore_conflicts=True)
            Card.objects.bulk_create(cards[:1], ignore_conflicts=True)
        with publishes("lane:1 card.updated", "lane:4 card.updated", "lane:5 card.created"):
            cards = upsert([Card(slug="a", lane=4), Card(slug="c", lane=5)], "lane")
        if connection.features.can_return_rows_from_bulk_insert:
            assert cards == [Card.objects.get(slug=slug) for slug in "ac"]
        with publishes("lane:4 card.updated", "lane:5 card.updated"):
            upsert([Card(slug="c", points=1), Card(slug="a", points=1)], "points")
        with publishes("lane:6 card.created"):
            upsert([Card(slug="a", seen=1), Card(lane=6)], "seen")

    def test_upsert_that_cannot_move_rows_adds_no_lock(self):
        steps = [Step(position=1), Step(position=2 if connection.vendor == "mysql" else 1e999)]
        Step.objects.create(position=1)
        with (
            publishes("steps:1 step.updated", "steps:1 step.created"),
            CaptureQueriesContext(connection) as queries,
        ):
            upsert(steps, "done", unique=["plan", "position"])
        assert not [
            query for query in queries if " FOR " in query["sql"] and "_step" in query["sql"]
        ]

    def test_key_set_by_pre_save(self):
        with publishes("album:1 album.created", "album:2 album.created"):
            Album.objects.create(owner=1)
            Album.objects.bulk_create([Album(owner=2)])

    def test_delete_filtered_by_window_or_aggregate(self):
        Step.objects.bulk_create(Step(plan=n, position=n) for n in (1, 2))
        ranked = Step.objects.annotate(rank=Window(RowNumber(), order_by="position"))
        counted = Step.objects.annotate(count=Count("pk"))
        for plan, rows in (2, ranked.filter(rank__gt=1)), (1, counted.filter(count=1)):
            for watching in suppress(), publishes():  # Django's fast delete cannot express these
                with watching, pytest.raises(DatabaseError), transaction.atomic():
                    rows.delete()
            with publishes(f"steps:{plan} step.deleted"):
                Step.objects.filter(pk__in=rows.values("pk")).delete()

    @tag("mysql")
    def test_shift_is_not_planned_by_primary_key(self):
        Step.objects.bulk_create(Step(position=n) for n in (3, 4, 1))
        with CaptureQueriesContext(connection) as queries:
            Step.objects.filter(plan=1, position__gt=2).update(position=F("position") - 1)
        (update,) = [query["sql"] for query in queries if query["sql"].startswith("UPDATE")]
        with connection.cursor() as cursor:
            cursor.execute(f"EXPLAIN {update}")
            plan = dict(
                zip([column[0] for column in cursor.description], cursor.fetchone(), strict=True)
            )
        assert "PRIMARY" not in plan["possible_keys"]

    def test_a_failed_write_publishes_nothing(self):
        Card.objects.bulk_create([Card(slug="a", lane=1), Card(lane=1)])
        with publishes(), pytest.raises(IntegrityError), transaction.atomic():
            Card.objects.update(slug="a")

    def test_summaries(self):
        with publishes("lane:1 card.changed", *["lane:2 card.created"] * 100) as events:
            Card.objects.bulk_create([Card(lane=1) for _ in range(101)])
            Card.objects.bulk_create([Card(lane=2) for _ in range(100)])
        assert events[0].data == {"count": 101}
        with publishes(*["lane:1 card.deleted"] * 101):
            Card.objects.filter(lane=1).delete()

    def test_a_delete_inserts_its_events_in_batches(self):
        Step.objects.bulk_create(Step(position=n) for n in range(1000))
        with publishes(*["steps:1 step.deleted"] * 1000), CaptureQueriesContext(connection) as run:
            Step.objects.all().delete()
        inserts = sum(query["sql"].startswith("INSERT") for query in run)
        assert inserts == (10 if connection.vendor == "sqlite" else 1)

    def test_an_error_of_ours_does_not_fail_the_write(self):
        Card.objects.create(lane=1)
        for name in "django.writes.DjangoWrite.apply_origin", "changes.Changes.record":
            broken = mock.patch(f"tidegate.capture.{name}", side_effect=KeyError)
            with broken, publishes(), collect_misses() as misses:
                assert Card.objects.update(points=F("points") + 1) == 1
            assert misses == {"error"}
        assert Card.objects.get().points == 2

    def test_large_statements(self):
        board = create_board(1)
        with suppress():
            Card.objects.bulk_create(Card(board=board, lane=n // 2999) for n in range(3000))
            Seat.objects.bulk_create(Seat(row=1, number=n) for n in range(1500))
        with publishes("owner:1 card.changed", "lane:0 card.changed", "lane:1 card.updated") as got:
            assert Card.objects.update(points=1) == 3000
        assert [event.data.get("count") for event in got] == [3000, 2999, None]
        assert got[2].data["points"] == 1
        with publishes("owner:1 card.changed", "owner:2 card.changed") as got:
            Team.objects.update(owner=2)
        assert [event.data for event in got] == [{"count": 3000}] * 2
        with publishes("row:1 seat.changed") as got:
            assert Seat.objects.update(price=1) == 1500
        assert got[0].data == {"count": 1500}

    def test_a_large_update_does_not_load_its_fields(self):
        rows, size = 1000, 10_000
        with suppress():
            Note.objects.bulk_create(Note(id=n) for n in range(rows))
        Note.objects.filter(id=0).update(text="")  # loads the writer
        with publishes("notes:a:b note.changed", "notes:c:b note.changed"):
            tracemalloc.start()
            self.addCleanup(tracemalloc.stop)
            assert Note.objects.update(team="c", text="x" * size) == rows
            assert tracemalloc.get_traced_memory()[1] < rows * size / 4

    def test_an_update_runs_once_without_a_new_condition(self):
        Card.objects.bulk_create(Card(lane=1) for _ in range(5))
        with publishes(*["lane:1 card.updated"] * 5), CaptureQueriesContext(connection) as queries:
            assert Card.objects.update(points=F("points") + 1) == 5
        (update,) = [query["sql"] for query in queries if query["sql"].startswith("UPDATE")]
        assert "WHERE" not in update.partition("RETURNING")[0]
        assert {card.points for card in Card.objects.all()} == {1}

    def test_unwatched_writes_add_no_sql(self):
        team = Team.objects.create()
        with self.assertNumQueries(4):
            Log.objects.create()
            Log.objects.update(text="a")
            Log.objects.all().delete()
            Team.objects.filter(pk=team.pk).update(title="a")

    def test_reads_of_a_save(self):
        card = Card.objects.create(board=create_board(1))
        rereads = connection.vendor == "mysql"  # which has no UPDATE ... RETURNING
        for instance, most in (Comment.objects.create(card=card), 3), (card.board, 1):
            with CaptureQueriesContext(connection) as queries:
                instance.save()
            assert sum(query["sql"].startswith("SELECT") for query in queries) <= most + rereads


class Relations(TestCase):
    def test_many_to_many(self):
        card, label = Card.objects.create(lane=1), Label.objects.create()
        for write in (
            card.labels.add,
            card.labels.remove,
            lambda added_label: added_label.card_set.add(card),
        ):
            with publishes("lane:1 card.updated"):
                write(label)
        with publishes():
            card.labels.add(label)
        with publishes("lane:1 card.updated"):
            label.delete()

    def test_upsert_moves_a_many_to_many_row(self):
        old, new = (Album.objects.create(owner=owner) for owner in (1, 2))
        label = Label.objects.create()
        Sticker.objects.create(album=old, label=label, slug="a")
        with publishes("album:1 album.updated", "album:2 album.updated"):
            upsert([Sticker(album=new, label=label, slug="a")], "album")

    def test_set_null(self):
        card = Card.objects.create(lane=1, cover=Label.objects.create())
        with publishes("lane:1 card.updated"):
            card.cover.delete()

    def test_a_parent_moves(self):
        card = Card.objects.create(board=create_board(1), lane=1)
        with publishes():
            card.board.team.save()
        with publishes("owner:1 card.updated", "owner:2 card.updated"):
            card.board.team.owner = 2
            card.board.team.save()

    def test_deleted_row_publishes_only_its_deletion(self):
        label, board = Label.objects.create(), create_board(1)
        card = Epic.objects.create(board=board, lane=1)
        card.labels.add(label)
        Comment.objects.create(card=card)
        comments = f"comments:{board.team_id} comment.deleted"
        with publishes("owner:1 card.deleted", "lane:1 card.deleted", comments):
            board.team.delete()

    def test_inherited_tables_publish_once(self):
        board = create_board(None)
        old, new = (f"bugs:{board.team_id}:{severity}" for severity in (0, 1))
        with publishes(f"{old} bug.created"):
            bug = Bug.objects.create(board=board)
        with publishes(f"{old} bug.updated"):
            Card.objects.filter(pk=bug.pk).update(points=1)
        with publishes(f"{old} bug.updated", f"{new} bug.updated", "lane:1 card.updated"):
            assert Bug.objects.update(lane=1, severity=1) == 1
        with publishes(f"{new} bug.updated", f"{old} bug.updated", "lane:1 card.updated"):
            bug.lane = 1
            bug.save()

    def test_a_parent_link_from_an_abstract_model(self):
        with publishes("shelves shelf.created"):
            app.CornerShelf.objects.create()

    def test_a_save_precedes_its_receivers(self):
        def announce(**_):
            publish("a", "b")

        signals.post_save.connect(announce, Epic)
        self.addCleanup(signals.post_save.disconnect, announce, Epic)
        with capture_published() as events:
            Epic.objects.create(lane=1)
        assert [event.type for event in events] == ["card.created", "b"]

    def test_a_child_that_precedes_its_parent(self):
        if connection.features.can_defer_constraint_checks:
            Card.objects.create(board_id=900)
            with publishes("owner:1 card.updated"):
                Board.objects.create(pk=900, team=Team.objects.create(owner=1))

    def test_declared_database_cascades(self):
        topic = app.Topic.objects.create(forum=app.Forum.objects.create())
        first = app.Post.objects.create(author=1, topic=topic)
        second = app.Post.objects.create(author=2, reply_to=first)
        app.Post.objects.create(author=3, reply_to=second)
        app.Post.objects.create(author=4, quotes=topic)
        app.Post.objects.create(author=5)
        deleted = [f"author:{author} post.deleted" for author in (1, 2, 3)]
        with publishes(*deleted, "author:4 post.updated"):
            topic.forum.delete()


class Values(TestCase):
    def test_colons_are_escaped(self):
        with publishes("notes:a%3Ab:c note.created", "notes:a:b%3Ac note.created"):
            Note.objects.create(id="1", team="a:b", member="c")
            Note.objects.create(id="2", team="a", member="b:c")

    def test_bad_values_leave_the_key(self):
        Note.objects.create(id="1")
        writes = [{"text": text} for text in ("corrupt", "object", "x" * 1_100_000)]
        if connection.vendor == "postgresql":
            writes.append({"text": "", "due": models.expressions.RawSQL("'infinity'", [])})
        with self.assertLogs("tidegate.live") as logs, capture_published() as events:
            for values in writes:
                assert Note.objects.update(**values) == 1
        assert [event.data for event in events] == [{"id": "1"}] * len(writes), events
        assert len(logs.output) == 1
        if connection.vendor == "sqlite":
            with publishes("notes:a:b note.updated"):
                Note.objects.update(text=models.expressions.RawSQL("CAST(X'FF' AS TEXT)", []))

    def test_ignore(self):
        card = Epic.objects.create(lane=1)
        with publishes():
            with self.assertNumQueries(1):
                Card.objects.update(seen=1)
            card.seen = 2
            card.save()
        with publishes("lane:1 card.updated"):
            card.seen = card.size = 3
            card.save()

    def test_suppress(self):
        with publishes("a b"), suppress():
            Card.objects.create(lane=1).delete()
            publish("a", "b")

    def test_without_bulk(self):
        label, board = Label.objects.create(), create_board(1)
        with publishes("draft:1 draft.created", "draft:1 draft.updated"):
            draft = Draft.objects.create(owner=1, cover=label, board=board)
            draft.save()
        with publishes(), self.assertNoLogs("tidegate.live"):
            Draft.objects.update(owner=2)
            Draft.objects.bulk_create([Draft(owner=1)])
            draft.labels.add(label)
            label.delete()
            execute("UPDATE writes_draft SET cover_id = NULL")
        with publishes("draft:2 draft.deleted"):
            board.delete()

    @isolate_apps("writes")
    def test_mistakes_are_named(self):
        class Line(models.Model):
            board = models.ForeignKey(Board, models.CASCADE)
            text = models.TextField()

        for channel, options, message in [
            ("a:{board.missing}", {}, "Board has no column 'missing'"),
            ("a:{text.length}", {}, "not a ForeignKey"),
            ("a:{board.card.lane}", {}, "Board has no column 'card'"),
            ("a:{board.team}", {"ignore": ["board_id"]}, "cannot ignore 'board'"),
            ("a", {"ignore": ["missing"]}, "no column 'missing'"),
        ]:
            with pytest.raises(ConfigError, match=message):
                broadcasts(channel, **options)(Line)

    def test_project_passes_the_checks(self):
        found = {message.id for message in checks.run_checks(tags=["tidegate"])}
        assert found <= {"tidegate.W001", "tidegate.I001"}  # no URLs, and SQLite's default mode


class Commits(TransactionTestCase):
    def setUp(self):
        raw_sql._warned.clear()

    def test_the_first_statement_of_a_thread(self):
        Card.objects.create(lane=1)

        def write():
            Card.objects.update(points=1)
            connections.close_all()

        with publishes("lane:1 card.updated"):
            (thread := threading.Thread(target=write)).start()
            thread.join(60)

    async def test_async(self):
        with publishes("lane:1 card.created", "lane:1 card.updated"):
            await Card.objects.abulk_create([Card(lane=1)])
            await Card.objects.aupdate(points=1)

    def test_a_transaction_that_django_did_not_begin(self):
        for end, count in ("ROLLBACK", 0), ("COMMIT", 1):
            execute("DELETE FROM tidegate_outbox")
            execute("BEGIN")
            Card.objects.create(lane=1)
            execute(end)
            with connection.cursor() as cursor:
                cursor.execute("SELECT count(*) FROM tidegate_outbox")
                assert (Card.objects.count(), *cursor.fetchone()) == (count, count)

    def test_a_query_with_its_own_compiler(self):
        def get_compiler(query, using):
            module = import_module(connection.ops.compiler_module)
            return module.SQLUpdateCompiler(query, connections[using], using)

        card, move = Card.objects.create(lane=1), ("lane:1 card.updated", "lane:2 card.updated")
        with mock.patch.object(UpdateQuery, "get_compiler", get_compiler):
            with publishes(*move):
                assert Card.objects.filter(lane=1).update(lane=2) == 1
            card.points = F("points") + 1  # which Django returns
            with publishes(*move):
                card.save()

    def test_a_wrapper_adds_a_condition(self):
        def restrict(run, sql, *args):
            return run(f"{sql} AND lane = 1" if sql.startswith("UPDATE") else sql, *args)

        Card.objects.bulk_create([Card(lane=1), Card(lane=2)])
        with capture_published() as events, connection.execute_wrapper(restrict):
            assert Card.objects.filter(lane__gt=0).update(points=1) == 1
        assert "lane:1" in [event.channel for event in events]

    def test_raw_sql_warns_once(self):
        with self.assertLogs("tidegate.live") as logs:
            for _ in range(2):
                with transaction.atomic():
                    Card.objects.create(lane=1)
                    execute("UPDATE writes_card SET points = 1")
        assert len(logs.output) == 1
        assert "'writes_card'" in logs.output[0]

    def test_raw_sql_publishes_on_a_fixed_channel(self):
        insert = "INSERT INTO writes_shelf (id) VALUES (1), (2)"
        with self.assertNoLogs("tidegate.live"), capture_published() as events:
            with transaction.atomic():
                execute(insert)
                transaction.set_rollback(True)
            execute(insert)
            execute("DELETE FROM writes_shelf WHERE id = 9")
            with suppress():
                execute("INSERT INTO writes_shelf (id) VALUES (3)")
            with transaction.atomic():
                execute("DELETE FROM writes_shelf WHERE id = 1")
        assert [(event.channel, event.type, event.data) for event in events] == [
            ("shelves", "shelf.changed", {"count": count}) for count in (2, 1)
        ]

    def test_raw_sql_joins_a_transaction_that_django_did_not_begin(self):
        for end, count in ("ROLLBACK", 0), ("COMMIT", 1):
            execute("DELETE FROM tidegate_outbox")
            execute("BEGIN")
            execute("INSERT INTO writes_shelf (id) VALUES (1)")
            execute(end)
            with connection.cursor() as cursor:
                cursor.execute("SELECT count(*) FROM tidegate_outbox")
                assert (Shelf.objects.count(), *cursor.fetchone()) == (count, count)

    @tag("sqlite", "postgresql")
    def test_raw_sql_keeps_its_returned_rows(self):
        Shelf.objects.bulk_create(Shelf(pk=pk) for pk in (1, 2, 3))
        with publishes("shelves shelf.changed"), connection.cursor() as cursor:
            cursor.execute("DELETE FROM writes_shelf RETURNING id")
            assert sorted(cursor.fetchall()) == [(1,), (2,), (3,)]
        assert not Shelf.objects.exists()

    @tag("sqlite", "postgresql")
    def test_raw_sql_while_another_cursor_returns_rows(self):
        with connection.cursor() as cursor:
            cursor.execute("INSERT INTO writes_shelf (id) VALUES (1), (2), (3) RETURNING id")
            for (pk,) in cursor:
                execute(f"UPDATE writes_shelf SET id = id + 10 WHERE id = {pk}")
        assert sorted(Shelf.objects.values_list("pk", flat=True)) == [11, 12, 13]

    @tag("mysql")
    def test_raw_sql_does_not_commit_a_transaction_that_the_driver_hides(self):
        with mock.patch("tidegate.capture.django.transactions._has_begun", return_value=False):
            execute("BEGIN")
            execute("INSERT INTO writes_shelf (id) VALUES (1)")
            execute("ROLLBACK")
        assert not Shelf.objects.exists()

    @tag("sqlite")
    def test_a_raw_batch_that_fails_midway_publishes(self):
        with (
            publishes("shelves shelf.changed"),
            connection.cursor() as cursor,
            pytest.raises(IntegrityError),
        ):
            cursor.executemany("INSERT INTO writes_shelf (id) VALUES (%s)", [[1], [1]])
        assert Shelf.objects.count() == 1

    @tag("postgresql")
    def test_lastval_is_the_key_of_the_raw_write(self):
        execute("SELECT setval(pg_get_serial_sequence('writes_shelf', 'id'), 70000)")
        for key, block in (70001, nullcontext()), (70002, transaction.atomic()):
            with publishes(*["shelves shelf.changed"] * 2), block, connection.cursor() as cursor:
                cursor.execute("INSERT INTO writes_shelf (id) VALUES (DEFAULT)")
                cursor.execute("INSERT INTO writes_shelf (id) VALUES (-lastval())")
                cursor.execute("SELECT lastval()")
                assert cursor.fetchall() == [(key,)]
            assert Shelf.objects.filter(pk=-key).exists()

    @tag("sqlite", "mysql")
    def test_the_row_count_is_that_of_the_raw_write(self):
        call = "changes()" if connection.vendor == "sqlite" else "ROW_COUNT()"
        for block in nullcontext(), transaction.atomic():
            Shelf.objects.all().delete()
            with block, connection.cursor() as cursor:
                cursor.execute("INSERT INTO writes_shelf (id) VALUES (1), (2), (3)")
                cursor.execute(f"SELECT 'the {call}', {call} + %s ORDER BY {call}", [10])
                assert list(cursor.fetchall()) == [(f"the {call}", 13)]
                cursor.execute("DELETE FROM writes_shelf WHERE id < 3")
                cursor.execute(f"INSERT INTO writes_shelf (id) VALUES (100 + {call})")
                cursor.execute("DELETE FROM writes_log")
                cursor.execute(f"SELECT {call}")
                assert list(cursor.fetchall()) == [(0,)]
            assert Shelf.objects.filter(pk=102).exists()

    def test_raw_sql_succeeds_without_the_outbox(self):
        execute("ALTER TABLE tidegate_outbox RENAME TO other_outbox")
        self.addCleanup(execute, "ALTER TABLE other_outbox RENAME TO tidegate_outbox")
        with self.assertLogs("tidegate.live"), transaction.atomic():
            execute("INSERT INTO writes_shelf (id) VALUES (1)")
        assert Shelf.objects.exists()

    def test_raw_sql_that_needs_no_warning(self):
        with self.assertNoLogs("tidegate.live"):
            execute("DELETE FROM writes_log")
            execute("UPDATE writes_team SET title = 'a'")
            steps = [lambda: execute("DELETE FROM writes_card"), lambda: publish("a", "b")]
            for ordered in steps, steps[::-1]:
                with transaction.atomic():
                    for step in ordered:
                        step()
            with transaction.atomic():
                steps[0]()
                transaction.set_rollback(True)
            with suppress():
                steps[0]()
        with self.assertLogs("tidegate.live"):
            steps[0]()

    def test_undeclared_database_cascades(self):
        execute(
            "CREATE TABLE writes_probe (id bigint PRIMARY KEY, site_id bigint, region_id bigint, "
            "FOREIGN KEY (site_id) REFERENCES writes_site (id) ON DELETE CASCADE, "
            "FOREIGN KEY (region_id) REFERENCES writes_region (id) ON DELETE CASCADE)"
        )
        self.addCleanup(execute, "DROP TABLE writes_probe")
        (warning,) = [check for check in checks.run_checks() if check.id == "tidegate.W005"]
        assert "'writes_region' changes 'writes_probe'" in warning.msg
        site = Site.objects.create(owner=1)
        Probe.objects.create(pk=1, site=site, region=Region.objects.create())
        with publishes("site:1 probe.deleted"):
            site.delete()

    def migrate(self, write):
        migration = migrations.Migration("seed", "writes")
        migration.operations = [migrations.RunPython(lambda apps, _: write(apps))]
        with connection.schema_editor() as editor:
            migration.apply(ProjectState.from_apps(Card._meta.apps), editor)

    @contextmanager
    def renamed(self, statement):
        execute(statement.format("", "_old"))
        try:
            yield
        finally:
            execute(statement.format("_old", ""))

    def test_migration_fills_a_future_primary_key(self):
        def fill(apps, _):
            probes = apps.get_model("writes", "Probe").objects
            probes.create()
            assert probes.update(id=F("old_id")) == 1

        fields = [(name, models.BigIntegerField(null=True)) for name in ("id", "site_id")]
        migration = migrations.Migration("fill", "writes")
        migration.operations = [
            migrations.CreateModel(
                "Probe", [("old_id", models.AutoField(primary_key=True)), *fields]
            ),
            migrations.RunPython(fill),
        ]
        self.addCleanup(execute, "DROP TABLE IF EXISTS writes_probe")
        with connection.schema_editor() as editor:
            migration.apply(ProjectState(), editor)

    def test_migrations_and_fixtures_on_older_schemas(self):
        def seed(apps):
            for model in apps.get_model("writes", "Card"), Card:
                model.objects.create(lane=1)
                model.objects.filter(points=0).update(points=1)
            call_command("loaddata", "cards.json", verbosity=0)

        fixture = [{"model": "writes.card", "pk": 5000, "fields": {"lane": 2, "points": 1}}]
        Path("cards.json").write_text(json.dumps(fixture))
        with publishes(*["lane:1 card.created", "lane:1 card.updated"] * 2, "lane:2 card.created"):
            self.migrate(seed)
        outbox = "ALTER TABLE tidegate_outbox{} RENAME TO tidegate_outbox{}"
        for statement in outbox, "ALTER TABLE writes_team RENAME COLUMN owner{} TO owner{}":
            with self.renamed(statement), publishes():
                self.migrate(seed)
                call_command("loaddata", "cards.json", verbosity=0)
        with self.renamed(outbox), pytest.raises(SchemaMismatch):
            Card.objects.update(points=2)
        assert Card.objects.filter(points=1).count() == 7
