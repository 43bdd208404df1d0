"""The twins' models in Django. __main__.py watches them."""

import uuid
from datetime import UTC, datetime

from django.db import models


class PackedUuidField(models.Field):
    def db_type(self, connection):
        return {"postgresql": "bytea", "mysql": "binary(16)", "sqlite": "blob"}[connection.vendor]

    def get_prep_value(self, value):
        return value and value.bytes

    def from_db_value(self, value, *_):
        return value and uuid.UUID(bytes=bytes(value))


class Team(models.Model):
    owner = models.IntegerField()

    class Meta:
        db_table = "teams"


class Board(models.Model):
    team = models.ForeignKey(Team, models.SET_NULL, null=True)

    class Meta:
        db_table = "boards"


class Label(models.Model):
    weight = models.IntegerField()

    class Meta:
        db_table = "labels"


class Card(models.Model):
    board = models.ForeignKey(Board, models.CASCADE, null=True)
    lane = models.IntegerField(null=True)
    code = models.IntegerField(null=True, unique=True)
    points = models.IntegerField(default=0)
    hidden = models.IntegerField(db_default=0)
    labels = models.ManyToManyField(Label, through="Link")

    class Meta:
        db_table = "cards"


class Bug(Card):
    card = models.OneToOneField(Card, models.CASCADE, parent_link=True, primary_key=True)
    severity = models.IntegerField()

    class Meta:
        db_table = "bugs"


class Link(models.Model):
    card = models.ForeignKey(Card, models.CASCADE)
    label = models.ForeignKey(Label, models.CASCADE, null=True)
    team = models.ForeignKey(Team, models.SET_NULL, null=True)

    class Meta:
        db_table = "links"


class Token(models.Model):
    id = PackedUuidField(primary_key=True)
    lane = models.IntegerField()
    points = models.IntegerField()

    class Meta:
        db_table = "tokens"


class Ticket(models.Model):
    id = models.UUIDField(primary_key=True)
    lane = models.IntegerField()
    points = models.IntegerField()

    class Meta:
        db_table = "tickets"


class Reading(models.Model):
    pk = models.CompositePrimaryKey("lane", "taken_at")
    lane = models.IntegerField()
    taken_at = models.DateTimeField(db_default=datetime(2020, 1, 2, 3, 4, 5, tzinfo=UTC))
    points = models.IntegerField()

    class Meta:
        db_table = "readings"
