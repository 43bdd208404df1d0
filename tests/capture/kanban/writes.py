"""The twins' writes in Django."""

from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta

from django.db import IntegrityError, connection, transaction
from django.db.models import Case, Exists, F, OuterRef, Q, Subquery, When, signals
from django.db.models.expressions import RawSQL
from django.db.models.functions import Coalesce

from tests.capture.kanban.models import Board, Bug, Card, Label, Link, Reading, Team, Ticket, Token
from tests.capture.twins import Twin, UndoError


def describe(*objects):
    """Return what an application can see of some objects without causing a query."""
    return [
        {
            name: type(value).__name__ if hasattr(value, "resolve_expression") else value
            for name, value in vars(instance).items()
        }
        | {
            "_state": (
                instance._state.adding,
                instance._state.db,
                sorted(instance._state.fields_cache),
            )
        }
        for instance in objects
    ]


def tick():
    with connection.cursor() as cursor:
        cursor.execute("SELECT tick()")
        return cursor.fetchone()[0]


@contextmanager
def receive(signal, receiver):
    signal.connect(receiver, Card)
    try:
        yield
    finally:
        signal.disconnect(receiver, Card)


class DjangoTwin(Twin):
    # Transactions

    def run_commit(self, write):
        with transaction.atomic():
            self.attempt(write)
            return transaction.get_rollback()

    def run_autocommit(self, write):
        self.attempt(write)
        return connection.in_atomic_block, connection.get_autocommit()

    def run_rollback(self, write):
        with transaction.atomic():
            self.attempt(write)
            raise UndoError

    def run_savepoint(self, write):
        def run_nested():
            with transaction.atomic():
                self.step.results.append(write())
                if self.random.random() < 0.3:
                    raise UndoError

        with transaction.atomic():
            Ticket.objects.create(id=self.uuid(), lane=8, points=0)
            self.attempt(run_nested)
            Ticket.objects.create(id=self.uuid(), lane=9, points=0)

    # Helpers

    def match(self):
        batch = Card.objects.filter(lane=self.small()).order_by("pk").values("pk")[:2]
        conditions = [
            Q(pk=self.key()),
            Q(pk__in=self.keys()),
            Q(code__gt=self.key()),
            Q(lane=self.small()),
            Q(pk__in=self.keys(6)) & ~Q(lane=self.small()),
            Q(lane=None) | Q(points__range=(2, self.key())),
            Q(board__team__owner=self.small()),
            Q(labels__weight__gt=10),
            Exists(Board.objects.filter(pk=OuterRef("board"), team=self.small())),
        ]
        if self.vendor != "mysql":  # which has no LIMIT in IN
            conditions.append(Q(pk__in=batch))
        return Card.objects.filter(self.choose(*conditions))

    def match_unrepeatable(self):
        return Card.objects.filter(lane=RawSQL("SELECT tick()", []) % 3 + 1)

    def build_cards(self):
        """Return new cards, with or without keys."""
        if self.choose(True, False):
            return [Card(pk=self.fresh(), **self.values()) for _ in range(3)]
        self.accept_miss("mysql")  # which does not return generated keys
        return [Card(**self.values()) for _ in range(3)]

    def upsert(self, objects, key, names):
        unique = None if self.vendor == "mysql" else [key]
        options = {"update_conflicts": True, "update_fields": names, "unique_fields": unique}
        return describe(*type(objects[0]).objects.bulk_create(objects, **options))

    # Objects

    def write_create(self):
        return describe(Card.objects.create(**self.values()))

    def write_create_subclass(self):
        return describe(Bug.objects.create(**self.values(), severity=self.small()))

    def write_create_duplicate(self):
        return describe(Card.objects.create(**self.values(), code=self.key()))

    def write_save(self):
        card, change = Card.objects.get(pk=self.key()), self.change()
        vars(card).update(change, points=self.choose(self.fresh(), F("points") + self.fresh()))
        card.save(update_fields=self.choose(None, [*change]))
        return describe(card)

    def write_save_unloaded(self):
        card = Card(pk=self.choose(self.key(), self.fresh()), hidden=0, **self.values())
        card.save()
        return describe(card)

    def write_save_subclass(self):
        bug = Bug.objects.get(pk=self.choose(10, 11, 12))
        vars(bug).update(self.change(), severity=self.small())
        bug.save()
        return describe(bug)

    def write_update_or_create(self):
        code = self.choose(self.key(), self.fresh())
        card, is_new = Card.objects.update_or_create(code=code, defaults=self.change())
        return describe(card), is_new

    def write_delete_object(self):
        instance = self.choose(Card(pk=self.key()), Bug(pk=11, id=11))
        return instance.delete(), describe(instance)

    # Receivers

    def write_with_handled_error(self):
        def add_duplicate(**_):
            self.step.results.append(connection.in_atomic_block)
            with suppress(IntegrityError):
                Team.objects.create(pk=4, owner=None)

        with receive(self.choose(signals.post_save, signals.pre_save), add_duplicate):
            return self.write_create()

    def write_with_raising_receiver(self):
        def fail(**_):
            raise UndoError

        with receive(signals.post_save, fail), receive(signals.post_delete, fail):
            return self.choose(self.write_create, self.write_save, self.write_delete_object)()

    def write_with_writing_receiver(self):
        def move(instance, **_):
            transaction.on_commit(lambda: self.step.results.append("committed"))
            self.step.results.append(Card.objects.filter(pk=instance.pk).update(lane=6))

        with receive(signals.post_save, move), receive(signals.pre_delete, move):
            return self.choose(self.write_create, self.write_save, self.write_delete_object)()

    # Statements

    def write_bulk_create(self):
        return describe(*Card.objects.bulk_create(self.build_cards(), self.choose(None, 2)))

    def write_bulk_create_ignoring(self):
        cards = self.build_cards()
        cards[1].code = self.key()
        return describe(*Card.objects.bulk_create(cards, ignore_conflicts=True))

    def write_upsert(self):
        key = self.choose("id", "code")
        if key == "code":
            self.accept_miss("mysql")
        cards = [
            Card(**self.values(), **{key: card_key}) for card_key in (*self.keys(2), self.fresh())
        ]
        return self.upsert(cards, key, [*self.change()])

    def write_bulk_update(self):
        cards = [Card(pk=key, **self.values()) for key in self.keys()]
        return Card.objects.bulk_update(cards, [*self.change()], self.choose(None, 2))

    def write_update(self):
        return self.match().update(**self.change())

    def write_update_all(self):
        return Card.objects.update(**self.change())

    def write_update_expressions(self):
        weight = Label.objects.filter(pk=OuterRef("board")).values("weight")[:1]
        lane = self.choose(F("lane") + 1, Case(When(lane=1, then=2), default=1))
        return self.match().update(lane=lane, points=Coalesce(Subquery(weight), 0) + self.fresh())

    def write_update_subclass(self):
        bugs = Bug.objects.filter(severity=self.choose(0, 1))
        return bugs.update(severity=self.small(), **self.choose({}, self.change()))

    def write_update_key(self):
        return Card.objects.filter(pk=self.small()).update(id=self.fresh())

    def write_update_keys_by_expression(self):
        self.accept_miss("mysql")  # which does not return the new keys
        return Card.objects.filter(code__lte=3).update(id=F("id") + self.fresh())

    def write_update_violation(self):
        values = self.change() | self.choose({"code": 1}, {"board_id": 99}, {"points": None})
        return self.match().update(**values)

    def write_update_unrepeatable(self):
        self.accept_miss("sqlite", "mysql")
        return self.match_unrepeatable().update(**self.change()), tick()

    def write_update_parents(self):
        if self.choose(True, False):
            return Board.objects.filter(pk__gt=self.small()).update(team=self.small())
        return Team(pk=self.small(), owner=5).save()

    def write_delete(self):
        return self.match().delete()

    def write_delete_unrepeatable(self):
        """Django selects the cards, and deletes them by key."""
        return self.match_unrepeatable().delete(), tick()

    def write_delete_parent(self):
        return self.choose(Team, Board, Label).objects.filter(pk=self.small()).delete()

    def write_related_managers(self):
        card, board, label = Card(pk=self.key()), Board(pk=self.small()), Label(pk=self.small())
        return self.choose(
            lambda: card.labels.add(label.pk),
            lambda: card.labels.set([label.pk]),
            label.card_set.clear,
            board.card_set.clear,
        )()

    def write_links(self):
        links = Link.objects.filter(self.choose(Q(team=None), Q(card__lane=self.small())))
        return self.choose(links.delete, lambda: links.update(label=None))()

    # Unusual keys

    def change_uuid_rows(self, model):
        rows = [model(id=self.uuid(), lane=self.small(), points=0) for _ in range(4)]
        keys = [row.pk for row in rows]
        rows[0].save()
        model.objects.bulk_create(rows[1:])
        rows[0].lane, rows[1].lane = 4, 5
        rows[0].save()
        return [
            self.upsert(rows[1:2], "id", ["lane"]),
            model.objects.filter(self.choose(Q(pk__in=keys[2:]), Q(lane__lt=3))).update(lane=6),
            model.objects.filter(pk=keys[2]).update(id=self.uuid()),
            rows[3].delete(),
            describe(*rows),
        ]

    def keyed_by_custom_type(self):
        return self.change_uuid_rows(Token)

    def keyed_by_uuid(self):
        return self.change_uuid_rows(Ticket)

    def keyed_by_timestamp(self):
        taken_at = datetime(2021, 2, 3, tzinfo=UTC) + timedelta(microseconds=self.fresh())
        reading = Reading.objects.create(lane=self.small(), taken_at=taken_at, points=0)
        reading.points = self.fresh()
        reading.save()
        return describe(reading)

    def keyed_by_default_insert(self):
        self.accept_miss("mysql")
        return describe(Reading.objects.create(lane=self.fresh(), points=0))

    def keyed_by_default_update(self):
        return Reading.objects.filter(lane__lte=self.small()).update(points=self.fresh())

    def keyed_by_default_move(self):
        return Reading.objects.filter(lane=self.choose(1, 2)).update(lane=self.fresh())

    def keyed_by_default_delete(self):
        return Reading.objects.filter(lane=self.choose(1, 2)).delete()

    # Many rows in one channel

    def bulk_insert(self):
        cards = [Card(pk=key, board_id=4, lane=5, hidden=0) for key in self.bulk_keys]
        return describe(*Card.objects.bulk_create(cards, 5000))

    def bulk_update_by_keys(self):
        return Card.objects.filter(pk__in=self.bulk_keys).update(points=1)

    def bulk_move(self):
        return Card.objects.filter(lane=5).update(lane=6)

    def bulk_move_parent(self):
        return Board.objects.filter(pk=4).update(team=3)

    def bulk_upsert(self):
        cards = [Card(pk=key, board_id=4, lane=7, hidden=0) for key in self.bulk_keys]
        return self.upsert(cards, "id", ["lane"])

    def bulk_link(self):
        return Label(pk=3).card_set.add(*self.bulk_keys)

    def bulk_unlink(self):
        return Link.objects.filter(label=3).delete()

    def bulk_cascade(self):
        return Board.objects.filter(pk=4).delete()

    def bulk_insert_custom_keys(self):
        tokens = [Token(id=self.uuid(), lane=1, points=0) for _ in self.bulk_keys]
        return describe(*Token.objects.bulk_create(tokens, 5000))

    def bulk_move_custom_keys(self):
        return Token.objects.filter(lane=1).update(lane=2)

    def bulk_delete_custom_keys(self):
        return Token.objects.filter(lane=2).delete()
