import uuid

from django.db import models

from tidegate.django import broadcasts


class Team(models.Model):
    owner = models.IntegerField(null=True)
    title = models.CharField(max_length=20, default="")


class Board(models.Model):
    team = models.ForeignKey(Team, models.CASCADE, null=True)
    title = models.CharField(max_length=20, default="")


class Label(models.Model):
    pass


class CardQuerySet(models.QuerySet):
    def finish(self):
        return self.update(points=0)


@broadcasts(["owner:{board.team.owner}", "lane:{lane}"], fields=["points"], ignore=["seen"])
class Card(models.Model):
    board = models.ForeignKey(Board, models.CASCADE, null=True)
    lane = models.IntegerField(null=True)
    slug = models.CharField(max_length=20, unique=True, null=True)
    points = models.IntegerField(default=0)
    seen = models.IntegerField(default=0)
    cover = models.ForeignKey(Label, models.SET_NULL, null=True, related_name="covered")
    labels = models.ManyToManyField(Label)
    objects = CardQuerySet.as_manager()


class Epic(Card):
    size = models.IntegerField(default=0)


@broadcasts("bugs:{board__team_id}:{severity}", ignore=["seen"])
class Bug(Card):
    severity = models.IntegerField(default=0)


@broadcasts("comments:{card.board.team_id}")
class Comment(models.Model):
    id = models.UUIDField(primary_key=True, default=uuid.uuid4)
    card = models.ForeignKey(Card, models.CASCADE)
    text = models.CharField(max_length=20, default="")


@broadcasts("folder:{parent.owner}")
class Folder(models.Model):
    parent = models.ForeignKey("self", models.SET_NULL, null=True)
    owner = models.IntegerField(default=0)


@broadcasts("row:{row}")
class Seat(models.Model):
    pk = models.CompositePrimaryKey("row", "number")
    row = models.IntegerField()
    number = models.IntegerField()
    price = models.IntegerField(default=0)


class FragileField(models.TextField):
    def from_db_value(self, value, *_):
        if value == "corrupt":
            raise ValueError(value)
        return object() if value == "object" else value


@broadcasts("notes:{team}:{member}", fields=["text", "due"])
class Note(models.Model):
    id = models.CharField(max_length=30, primary_key=True)
    team = models.CharField(max_length=20, default="a")
    member = models.CharField(max_length=20, default="b")
    text = FragileField(default="")
    due = models.DateField(null=True)


@broadcasts("draft:{owner}", bulk=False)
class Draft(models.Model):
    owner = models.IntegerField()
    board = models.ForeignKey(Board, models.CASCADE, null=True)
    cover = models.ForeignKey(Label, models.SET_NULL, null=True, related_name="+")
    labels = models.ManyToManyField(Label)


class ShelfLink(models.Model):
    original = models.OneToOneField("Shelf", models.CASCADE, parent_link=True)

    class Meta:
        abstract = True


@broadcasts("shelves")
class Shelf(models.Model):
    pass


class CornerShelf(ShelfLink, Shelf):
    pass


class CodeField(models.CharField):
    def pre_save(self, instance, add):
        instance.code = instance.code or uuid.uuid4().hex
        return instance.code


@broadcasts("album:{owner}")
class Album(models.Model):
    code = CodeField(max_length=32, primary_key=True)
    owner = models.IntegerField()
    labels = models.ManyToManyField(Label, through="Sticker")


class Sticker(models.Model):
    album = models.ForeignKey(Album, models.CASCADE)
    label = models.ForeignKey(Label, models.CASCADE)
    slug = models.CharField(max_length=20, unique=True)


@broadcasts("steps:{plan}")
class Step(models.Model):
    plan = models.IntegerField(default=1)
    position = models.FloatField()
    done = models.BooleanField(default=False)

    class Meta:
        unique_together = (("plan", "position"),)


class Log(models.Model):
    text = models.TextField(default="")


class Site(models.Model):
    owner = models.IntegerField(default=0)


class Region(models.Model):
    pass


@broadcasts("site:{site.owner}")
class Probe(models.Model):
    """The tests create its table, with ON DELETE CASCADE."""

    site = models.ForeignKey(Site, models.DO_NOTHING)
    region = models.ForeignKey(Region, models.DO_NOTHING, null=True)

    class Meta:
        managed = False


class Rack(models.Model):
    room = models.IntegerField()


@broadcasts("device:{rack.room}:{owner}")
class Device(models.Model):
    """A test adds its foreign key constraint, with ON DELETE CASCADE."""

    rack = models.ForeignKey(Rack, models.DO_NOTHING, db_constraint=False)
    owner = models.IntegerField(default=0)


class Forum(models.Model):
    pass


class Topic(models.Model):
    forum = models.ForeignKey(Forum, models.DB_CASCADE)


@broadcasts("author:{author}")
class Post(models.Model):
    author = models.IntegerField()
    topic = models.ForeignKey(Topic, models.DB_CASCADE, null=True)
    reply_to = models.ForeignKey("self", models.DB_CASCADE, null=True)
    quotes = models.ForeignKey(Topic, models.DB_SET_NULL, null=True, related_name="+")
