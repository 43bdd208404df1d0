import uuid

from django.db import models

from tidegate.django import broadcasts


class Shelf(models.Model):
    pass


# The tests write it to the database "archive" too, which is no tenant.
@broadcasts(["owner:{owner}", "shelf:{shelf}"], fields=["price"], allow_shared_channels=True)
class Copy(models.Model):
    id = models.UUIDField(primary_key=True, default=uuid.uuid4)
    owner = models.IntegerField(null=True)
    shelf = models.ForeignKey(Shelf, models.CASCADE, null=True)
    price = models.DecimalField(max_digits=5, decimal_places=2, default=1)


class CopyProxy(Copy):
    class Meta:
        proxy = True


class SignedCopy(Copy):
    pass


@broadcasts("all", name="rare")
class RareCopy(Copy):
    pass


@broadcasts("tag:{tag}")
class Tagged(models.Model):
    tag = models.CharField(max_length=50)

    class Meta:
        abstract = True


class StickyNote(Tagged):
    pass


@broadcasts("row:{row}")
class Seat(models.Model):
    pk = models.CompositePrimaryKey("row", "number")
    row = models.IntegerField()
    number = models.IntegerField()
