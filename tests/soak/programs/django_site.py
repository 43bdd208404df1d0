"""A Django site with a watched model, a live page, a stream and a live query."""

from contextlib import suppress

from django.db import IntegrityError, models, transaction
from django.http import HttpResponse
from django.template import engines
from django.urls import include, path

from tidegate.django import bind, broadcasts, query, stream
from tidegate.gateway import Grant

PAGE = engines["django"].from_string(
    "<body>{% live channel %}{% for item in items %}{{ item.n }}{% endfor %}{% endlive %}</body>"
)


@broadcasts("room:{room}", fields=["n"])
class Item(models.Model):
    id = models.CharField(max_length=64, primary_key=True)
    room = models.CharField(max_length=64, db_index=True)
    n = models.IntegerField()


@query("room:{room}")
def list_items(room: str):
    return list(Item.objects.filter(room=room).order_by("n").values_list("n", flat=True))


def show_page(request, room):
    context = {"channel": f"room:{room}", "items": Item.objects.filter(room=room)}
    return HttpResponse(PAGE.render(context, request))


def follow_room(request, room):
    return stream(request, Grant(user=f"user-{room}", subscribe=[f"room:{room}", f"user:{room}"]))


def follow_query(request, room):
    return stream(request, [bind(list_items, room)])


def write(_request, room, n):
    # The driver repeats a request whose response it did not get.
    with suppress(IntegrityError), transaction.atomic():
        Item.objects.create(id=f"{room}-{n}", room=room, n=n)
    return HttpResponse()


urlpatterns = [
    path("page/<room>", show_page),
    path("live/<room>", follow_room),
    path("query/<room>", follow_query),
    path("write/<room>/<int:n>", write),
    path("tidegate/", include("tidegate.django.urls")),
]
