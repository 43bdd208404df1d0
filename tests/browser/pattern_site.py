"""A Django site for test_htmx_patterns.py. Usage: PORT

A page is at /DESK/page, and each desk has tasks of its own. The test posts the templates. Any
request can name an action in `do`, and htmx gets the template that `show` names.
"""

import sys
from pathlib import Path

import django
import uvicorn
from django.conf import settings
from django.core.management import call_command
from django.http import HttpResponse, JsonResponse
from django.shortcuts import render
from django.urls import include, path

MODULES = Path(__file__).parents[1] / "interop/node_modules"
HTMX = {2: MODULES / "htmx2/dist/htmx.js", 4: MODULES / "htmx.org/dist/htmx.js"}

templates = {}
desks = {}

settings.configure(
    SECRET_KEY="test",
    ALLOWED_HOSTS=["127.0.0.1"],
    ROOT_URLCONF=__name__,
    INSTALLED_APPS=["tidegate.django"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db.sqlite3"}},
    TEMPLATES=[
        {
            "BACKEND": "django.template.backends.django.DjangoTemplates",
            "OPTIONS": {"loaders": [("django.template.loaders.locmem.Loader", templates)]},
        }
    ],
)
django.setup()

from tidegate.django import publish  # noqa: E402 - needs the settings
from tidegate.django.asgi import get_asgi_application  # noqa: E402


class Desk:
    def __init__(self, name):
        self.name = name
        self.tasks = {}
        self.version = 0  # counts the writes that publish
        self.purchases = 0  # counts a write that publishes nothing, like a cart in the session
        for title in "ash", "elm", "aspen":
            self.add(title)

    def add(self, title):
        key = max(self.tasks, default=0) + 1
        self.tasks[key] = {"id": key, "title": title, "state": "open", "price": "1.00"}
        return self.tasks[key]

    def act(self, values):
        """Run the request's action. Return the task to show, as a bound form would."""
        task = self.tasks.get(int(values.get("id", 0)))
        fields = {name: values[name] for name in ("title", "state", "price") if name in values}
        action = values.get("do")
        if action == "buy":
            self.purchases += 1
        if action in {"check", "save"} and fields.get("title", "").startswith("bad"):
            return {**task, **fields, "error": "Choose another title."}
        match action:
            case "save":
                task.update(fields)
                task["price"] = f"{float(task['price']):.2f}"
            case "add":
                task = self.add(fields["title"])
            case "delete":
                del self.tasks[task["id"]]
            case "close":
                for key in values["ids"]:
                    self.tasks[int(key)]["state"] = "done"
            case "sort":
                self.tasks = {int(key): self.tasks[int(key)] for key in values["ids"]}
            case _:
                return task and {**task, **fields}
        self.version += 1
        publish(self.name, "task.changed")
        return {**task, **fields} if task else None


def create(request, name):
    desks[name] = Desk(name)
    for template, source in request.POST.items():
        templates[f"{name}/{template}"] = source
    return HttpResponse()


def show(request, name, page):
    desk = desks[name]
    values = {**request.GET.dict(), **request.POST.dict(), "ids": request.POST.getlist("ids")}
    task = desk.act(values)
    tasks = [
        task
        for task in desk.tasks.values()
        if values.get("q", "") in task["title"] and task["state"] == values.get("is", task["state"])
    ]
    context = {"desk": desk, "task": task, "tasks": tasks, "values": values}
    is_partial = "HX-Request" in request.headers or page == "other"
    template = f"{name}/{values.get('show', page) if is_partial else page}"
    if template not in templates:
        return HttpResponse(status=200 if "do" in values else 404)
    response = render(request, template, context)
    if "event" in values:
        response["HX-Trigger"] = values["event"]
    return response


def count(request, name):
    return JsonResponse({"version": desks[name].version, "purchases": desks[name].purchases})


def serve_htmx(request, version):
    return HttpResponse(HTMX[version].read_bytes(), "text/javascript")


urlpatterns = [
    path("live/", include("tidegate.django.urls")),
    path("healthz", lambda request: HttpResponse()),
    path("htmx<int:version>.js", serve_htmx),
    path("<name>/create", create),
    path("<name>/count", count),
    path("<name>/<page>", show),
]
call_command("migrate", verbosity=0)
uvicorn.run(get_asgi_application(), host="127.0.0.1", port=int(sys.argv[1]), access_log=False)
