from django.db import models

from tests.browser.twins.common import IS_LIVE


class Note(models.Model):
    text = models.TextField()

    class Meta:
        db_table = "note"


class Hit(models.Model):
    """A request of the page that shows the number of these rows."""

    class Meta:
        db_table = "hit"


class Render(models.Model):
    """A request of the list of notes. Nothing watches it."""

    is_refresh = models.BooleanField()

    class Meta:
        db_table = "render"


if IS_LIVE:
    from tidegate.django import broadcasts

    broadcasts("notes")(Note)
    broadcasts("hits")(Hit)
