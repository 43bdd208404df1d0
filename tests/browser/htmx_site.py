"""A Django help desk with real htmx, for htmx_desk.py. Usage: PORT

The working directory has its templates, and the manual's view in ``load_more.py``. Each first
segment of a path has tickets of its own.
"""

import sys
from pathlib import Path

import django
from django.conf import settings
from django.core.management import call_command
from django.db import connection, models
from django.http import FileResponse, HttpResponse
from django.shortcuts import render
from django.urls import include, path
from django.views.decorators.http import etag

settings.configure(
    SECRET_KEY="test",
    ALLOWED_HOSTS=["127.0.0.1"],
    ROOT_URLCONF=__name__,
    INSTALLED_APPS=["tidegate.django"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}},
    TEMPLATES=[{"BACKEND": "django.template.backends.django.DjangoTemplates", "DIRS": ["."]}],
)
django.setup()

from tidegate.django import publish  # noqa: E402 - needs the settings

desks = {}  # the titles of each desk's tickets, by number


class Ticket(models.Model):
    title = models.TextField()

    class Meta:
        app_label = "desk"


def change(request, desk):
    """Set the titles in the form data. A blank title removes its ticket."""
    tickets = desks.setdefault(desk, {})
    for number, title in request.POST.items():
        tickets[int(number)] = title
    if "quietly" not in request.GET:
        publish(desk, "ticket.changed")
    return HttpResponse()


def show(request, desk, template):
    """A POST saves a title, unless it starts with "bad". htmx gets the template in `partial`."""
    search = request.GET.get("q", "")
    posted = int(request.POST.get("number", 0))
    title = request.POST.get("title", "")
    is_rejected = title.startswith("bad")
    if posted and not is_rejected:
        desks[desk][posted] = title  # without an event, so the page has to ask by itself
    if "vote" in request.GET:
        desks[desk][1] += "+"
        publish(desk, "ticket.changed")
    rows = [
        {"number": number, "title": saved, "value": saved}
        for number, saved in sorted(desks[desk].items())
        if saved and search in saved
    ]
    for row in rows:
        if row["number"] == posted and is_rejected:
            row.update(value=title, error=request.GET.get("error", "note"))
    context = {"desk": desk, "rows": rows[int(request.GET.get("skip", 0)) :]}
    context["row"] = next((row for row in rows if row["number"] == posted), None)
    if "HX-Request" in request.headers:
        template = request.GET.get("partial", template)
    return render(request, f"{request.GET.get('always', template)}.html", context)


def add_tickets(request):
    titles = request.POST.getlist("title")
    Ticket.objects.bulk_create(Ticket(title=title) for title in titles)
    Ticket.objects.filter(title=request.POST.get("remove")).delete()
    publish("tickets", "ticket.changed")
    return HttpResponse()


def serve_file(request, name):
    return FileResponse(Path("node_modules", name).open("rb"))


def hash_desk(request, desk, template):
    return str(hash(str(desks[desk])))


recipe = {"__name__": "load_more", "Ticket": Ticket, "render": render}
exec(Path("load_more.py").read_text(), recipe)
urlpatterns = [
    path("live/", include("tidegate.django.urls")),
    path("healthz", lambda request: HttpResponse()),
    path("static/<path:name>", serve_file),
    path("tickets", recipe["show_tickets"]),
    path("tickets/add", add_tickets),
    path("<desk>/change", change),
    path("<desk>/etag/<template>", etag(hash_desk)(show)),
    path("<desk>/<template>", show),
]
call_command("migrate", verbosity=0)
with connection.schema_editor() as editor:
    editor.create_model(Ticket)
call_command("runserver", sys.argv[1], use_reloader=False)
