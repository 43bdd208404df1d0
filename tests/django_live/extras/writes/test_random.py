"""Random writes, with the tables as the truth. Run by test_writes.py."""

import json
import os
import random
from collections import defaultdict
from contextlib import suppress
from unittest.mock import patch

from django.core.exceptions import ObjectDoesNotExist
from django.db import DatabaseError, IntegrityError, connection, transaction
from django.db.models import F
from django.test import TestCase, TransactionTestCase, tag

from tidegate.testing import capture_published
from writes.models import Board, Bug, Card, Comment, Epic, Folder, Label, Seat, Team
from writes.support import collect_misses, create_board, start_thread, upsert

STEPS = int(os.environ.get("STEPS", "150"))
SEED = int(os.environ.get("SEED", "1"))


def read_channels():
    """Return each channel's rows, by ordinary queries with joins."""
    found = defaultdict(set)
    labels = defaultdict(frozenset)
    for card, label in Card.labels.through.objects.values_list("card", "label"):
        labels[card] |= {label}
    columns = ["pk", "board", "lane", "slug", "points", "cover", "epic__size", "bug__severity"]
    for owner, team, *row in Card.objects.values_list(
        "board__team__owner", "board__team", *columns
    ):
        values = (*row, labels[row[0]])
        for channel in f"owner:{owner}", f"lane:{row[2]}", f"bugs:{team}:{row[-1]}":
            found[channel].add(values)
    for prefix, path, model in [
        ("comments", "card__board__team", Comment),
        ("folder", "parent__owner", Folder),
        ("row", "row", Seat),
    ]:
        own = [field.attname for field in model._meta.concrete_fields]
        for row in model.objects.annotate(channel=F(path)).values_list("channel", *own):
            found[f"{prefix}:{row[0]}"].add(row)
    return {channel: rows for channel, rows in found.items() if "None" not in channel}


def read_outbox():
    with connection.cursor() as cursor:
        cursor.execute("SELECT channels, event_type, frame FROM tidegate_outbox ORDER BY id")
        return [(*row, json.loads(bytes(frame))["data"]) for *row, frame in cursor.fetchall()]


class Writer:
    """Every write assigns a new value, so a channel is touched exactly if its rows differ."""

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.writes = [getattr(self, name) for name in dir(self) if name.startswith("write_")]

    def small(self):
        return self.random.randrange(4)

    def fresh(self):
        return self.random.randrange(2**30)

    def pick(self, model):
        rows = list(model.objects.order_by("pk"))
        if not rows:
            raise model.DoesNotExist
        return self.random.choice(rows)

    def maybe(self, model):
        return self.pick(model) if self.small() else None

    def values(self):
        return {"lane": self.small() or None, "board": self.maybe(Board), "points": self.fresh()}

    def build_cards(self):
        slugs = self.random.sample("abcdefgh", 3)
        return [Card(slug=slug, **self.values()) for slug in slugs[: self.small() or 1]]

    def choose_cards(self):
        model = self.random.choice([Card, Card, Epic, Bug])
        name = self.random.choice(["lane", "lane__gt", "board__team__owner"])
        return model.objects.filter(**{name: self.small()})

    def write_parents(self):
        Board.objects.create(team=Team.objects.create(owner=self.small()))
        Label.objects.create()

    def write_create(self):
        model = self.random.choice([Card, Epic, Bug])
        model.objects.create(cover=self.maybe(Label), **self.values())

    def write_create_children(self):
        card = self.pick(Card)
        Comment.objects.bulk_create([Comment(card=card), Comment(card=self.pick(Card))])
        Bug.objects.create(**self.values()).comment_set.create()

    def write_save(self):
        card = self.pick(self.random.choice([Card, Epic, Bug]))
        for name, value in (self.values() | {"severity": self.small()}).items():
            setattr(card, name, value)
        card.save(update_fields=self.random.choice([None, ["points"], ["board", "points"]]))

    def write_update(self):
        values = {
            name: field_value for name, field_value in self.values().items() if self.small() < 2
        }
        self.choose_cards().update(**values | {"points": self.fresh()})

    def write_inherited(self):
        Epic.objects.filter(lane=self.small()).update(size=self.fresh())
        Bug.objects.filter(lane=self.small()).update(severity=self.small(), **self.values())

    def write_ignored(self):
        self.choose_cards().update(seen=self.fresh())

    def write_bulk_create(self):
        Card.objects.bulk_create(self.build_cards(), ignore_conflicts=True)
        Card.objects.bulk_create([Card(**self.values()), Card(**self.values())])

    def write_upsert(self):
        upsert(self.build_cards(), "points", self.random.choice(["lane", "board"]))

    def write_bulk_update(self):
        keys = {self.pick(Card).pk for _ in range(3)}
        cards = [Card(pk=key, **self.values()) for key in sorted(keys)]
        Card.objects.bulk_update(cards, ["lane", "board", "points"], batch_size=2)

    def write_update_or_create(self):
        Card.objects.update_or_create(slug=self.random.choice("abc"), defaults=self.values())

    def write_related_manager(self):
        board, card = self.pick(Board), self.pick(Card)
        if card.board_id != board.pk:
            self.random.choice([lambda: board.card_set.add(card), board.card_set.clear])()

    def write_labels(self):
        card, label = self.pick(Card), self.pick(Label)
        self.random.choice(
            [
                lambda: card.labels.add(label),
                lambda: label.card_set.add(card, self.pick(Card)),
                lambda: card.labels.set([label]),
                lambda: card.labels.remove(label),
                label.card_set.clear,
            ]
        )()

    def write_move_board(self):
        board = self.pick(Board)
        board.team = self.maybe(Team)
        board.save()

    def write_move_teams(self):
        Team.objects.filter(owner=self.small()).update(owner=self.small())

    def write_comments(self):
        Comment.objects.filter(card__lane=self.small()).update(
            card=self.pick(Card), text=str(self.fresh())
        )

    def write_delete(self):
        self.pick(self.random.choice([Team, Board, Label, Card, Epic, Bug, Folder])).delete()

    def write_delete_many(self):
        rows = [self.choose_cards(), Comment.objects.filter(card__board__team__owner=self.small())]
        self.random.choice(rows).delete()

    def write_folder(self):
        Folder.objects.create(parent=self.maybe(Folder), owner=self.small())

    def write_folders(self):
        old = self.small()
        Folder.objects.filter(owner=old).update(owner=(old + 1) % 4, parent=self.maybe(Folder))

    def write_seats(self):
        seats = [Seat(row=self.small(), number=self.small()) for _ in range(2)]
        self.random.choice(
            [
                lambda: Seat.objects.bulk_create(seats, ignore_conflicts=True),
                lambda: Seat.objects.filter(number=self.small()).update(price=self.fresh()),
                lambda: Seat.objects.filter(row=self.small()).update(row=self.fresh()),
                Seat.objects.filter(number=self.small()).delete,
            ]
        )()


class RandomWrites(TestCase):
    def test_exactly_the_changed_channels_are_notified(self):
        writer, before, changes = Writer(SEED), {}, 0
        for step in range(STEPS):
            write = writer.random.choice(writer.writes) if step > 3 else writer.write_parents
            with capture_published() as events, suppress(ObjectDoesNotExist), transaction.atomic():
                write()
            after = read_channels()
            changed = {name for name in {*before, *after} if before.get(name) != after.get(name)}
            notified = {event.channel for event in events}
            assert notified == changed, (SEED, step, write.__name__, notified ^ changed, events)
            before, changes = after, changes + len(changed)
        assert changes > STEPS / 2


def sees_every_move():
    if connection.vendor == "postgresql":
        return connection.pg_version >= 180_000
    return connection.vendor == "sqlite"


class ConcurrentWrites(TransactionTestCase):
    def before_statement(self, verb, work):
        """Let another connection commit just before the statement."""
        pending = [work]

        def interrupt(execute, sql, *arguments):
            if sql.startswith(verb) and "writes_card" in sql and pending:
                start_thread(pending.pop())()
            return execute(sql, *arguments)

        return connection.execute_wrapper(interrupt)

    def test_writers_leave_no_channel_stale(self):
        names = ["create", "save", "update", "bulk_create", "upsert", "bulk_update", "delete_many"]
        with collect_misses() as misses:
            shown, stored = self.run_writers(names)
        if sees_every_move() or "race" not in misses:
            assert shown == stored
        elif connection.vendor == "postgresql":  # only a channel that a row has left can be missed
            assert shown >= stored

    def test_writers_by_key_miss_nothing(self):
        shown, stored = self.run_writers(["create", "save", "bulk_create", "bulk_update"])
        assert shown == stored

    # A summary would tell the client to load again, which would hide a missing event.
    @patch("tidegate.capture.models.MAX_ROW_EVENTS", 10**6)
    def run_writers(self, names):
        """Return the rows of a client that applies the outbox's events, and those of the table."""
        for owner in range(4):
            create_board(owner)

        def write_many(seed):
            writer = Writer(seed)
            writes = [getattr(writer, f"write_{name}") for name in names]
            for _ in range(STEPS // 4):
                try:
                    with suppress(ObjectDoesNotExist, IntegrityError), transaction.atomic():
                        writer.random.choice(writes)()
                except DatabaseError as error:  # the application's own, on unordered rows
                    if not any(text in str(error) for text in ("eadlock", "did not affect")):
                        raise

        Label.objects.create()
        with connection.cursor() as cursor:
            cursor.execute("DELETE FROM tidegate_outbox")
        for join in [start_thread(write_many, SEED * 10 + n) for n in range(4)]:
            join()
        shown = defaultdict(dict)
        for channel, action, data in read_outbox():
            assert action != "card.changed"
            if action == "card.deleted" or "points" not in data:
                shown[channel].pop(data.get("id"), None)
            else:
                shown[channel][data["id"]] = data["points"]
        stored = {
            (f"{prefix}:{value}", key, points)
            for prefix, path in (("lane", "lane"), ("owner", "board__team__owner"))
            for value, key, points in Card.objects.values_list(path, "pk", "points")
            if value is not None
        }
        assert stored
        channels = [name for name in shown if name.startswith(("lane", "owner"))]
        return {(name, *row) for name in channels for row in shown[name].items()}, stored

    @tag("postgresql", "mysql")  # SQLite has one writer at a time
    def test_a_row_that_starts_to_match(self):
        Card.objects.bulk_create([Card(lane=1, points=1), Card(lane=2)])

        def join_in():
            Card.objects.filter(lane=2).update(points=1)

        with (
            capture_published() as events,
            collect_misses() as misses,
            self.before_statement("UPDATE", join_in),
        ):
            count = Card.objects.filter(points=1).update(points=5)
        written = {f"lane:{card.lane}" for card in Card.objects.filter(points=5)}
        notified = {event.channel for event in events if event.data["points"] == 5}
        expected = ({"lane:1"}, {"race"}) if connection.vendor == "mysql" else (written, set())
        assert (notified, misses) == expected
        assert count == len(written)

    @tag("postgresql", "mysql")
    def test_a_row_that_starts_to_conflict(self):
        with (
            capture_published() as events,
            collect_misses() as misses,
            self.before_statement("INSERT", lambda: Card.objects.create(slug="a", lane=1)),
        ):
            upsert([Card(slug="a", lane=2)], "lane")
        theirs, *ours = (f"{event.channel} {event.type}" for event in events)
        assert theirs == "lane:1 card.created"
        if connection.vendor == "mysql":
            assert (ours, misses) == (["lane:2 card.created"], {"race"})
        else:
            assert (ours, misses) == (["lane:1 card.updated", "lane:2 card.updated"], set())

    @tag("postgresql", "mysql")
    def test_sorted_upserts_do_not_deadlock(self):
        slugs = [f"{n:02}" for n in range(30)]
        Card.objects.bulk_create(Card(slug=slug) for slug in slugs)

        def write_many(seed):
            sample = random.Random(seed).sample
            for _ in range(15):
                upsert([Card(slug=slug) for slug in sorted(sample(slugs, 10))], "lane")

        for join in [start_thread(write_many, seed) for seed in range(4)]:
            join()
        assert Card.objects.count() == len(slugs)

    @tag("postgresql", "mysql")
    def test_other_rows_stay_unlocked(self):
        board = create_board(1)
        card, _ = (Card.objects.create(board=board, lane=lane) for lane in (1, 2))

        def write_others():
            Team.objects.update(owner=2)
            board.save()
            assert Card.objects.filter(lane=2).update(points=2) == 1
            if connection.vendor == "postgresql":
                Comment.objects.create(card=card)  # its foreign key shares the card's lock

        # MariaDB's own UPDATE locks the rows of a subquery.
        joined = {} if connection.vendor == "mysql" else {"board__team__owner": 1}
        with transaction.atomic():
            Card.objects.filter(**joined, lane=1).update(points=1)
            start_thread(write_others)()
