import os
import re

from django.conf import settings
from django.contrib import auth, messages
from django.contrib.auth.models import User
from django.core import signals as request_signals
from django.db import connection, connections, transaction
from django.db.backends import signals as backend_signals
from django.db.models import signals as model_signals
from django.http import HttpResponse, HttpResponseForbidden, JsonResponse
from django.shortcuts import redirect, render
from django.test.utils import CaptureQueriesContext
from django.urls import include, path
from django.views.decorators.csrf import csrf_exempt

from tests.browser.twins import common, inventory
from tests.browser.twins.django_site.models import Hit, Note, Render


def delay_refresh(get_response):
    def middleware(request):
        response = get_response(request)
        if common.is_refresh(request.headers):
            common.wait_if_held("refresh")
        return response

    return middleware


def list_notes():
    return list(Note.objects.order_by("id").values_list("text", flat=True))


def get_pid(request):
    return HttpResponse(str(os.getpid()))


@csrf_exempt
def log_in(request):
    auth.login(request, User.objects.get(username=request.POST["user"]))
    return redirect("/")


def log_out(request):
    auth.logout(request)
    return redirect("/")


def show_notes(request):
    if not request.user.is_authenticated:
        return HttpResponseForbidden("Log in first.")
    Render.objects.create(is_refresh=common.is_refresh(request.headers))
    return render(request, "notes.html", {"notes": list_notes()})


def show_hits(request):
    Hit.objects.create()
    return render(request, "popular.html", {"hits": Hit.objects.count()})


def add_note(request):
    with transaction.atomic():
        if Note.objects.create(text=request.POST["text"]).text == "invalid":
            raise ValueError("the note is invalid")
    messages.info(request, "Saved.")
    return redirect("/")


def export_notes(request):
    notes = list_notes()
    common.wait_if_held(request.GET["name"])
    return JsonResponse(notes, safe=False)


def list_unwatched_statements(request):
    with CaptureQueriesContext(connection) as queries:
        user = User.objects.create(username="eve")
        User.objects.filter(pk=user.pk).update(first_name="Eve")
        user.delete()
    # Without the time of joining, and the `transaction_mode` that the inventory reports.
    statements = [re.sub(r"'\d{4}-.*?'| IMMEDIATE", "", query["sql"]) for query in queries]
    return JsonResponse(statements, safe=False)


def describe_process(request):
    values = {name: getattr(settings, name) for name in dir(settings) if name.isupper()}
    found = inventory.describe_settings(values)
    del found["NAME"], found["loaders"]  # the twin's own database and templates
    return JsonResponse(
        inventory.describe_process()
        | inventory.describe_signals(request_signals, backend_signals, model_signals)
        | found
        | {
            "connections.create_connection": inventory.describe(connections.create_connection),
            "execute_wrappers": inventory.describe(connection.execute_wrappers),
            "ops.compiler": inventory.describe(connection.ops.compiler),
        }
    )


urlpatterns = [
    path("pid", get_pid),
    path("login", log_in),
    path("logout", log_out),
    path("", show_notes),
    path("popular", show_hits),
    path("notes", add_note),
    path("export", export_notes),
    path("unwatched", list_unwatched_statements),
    path("inventory", describe_process),
]
if common.IS_LIVE:
    urlpatterns.append(path("live/", include("tidegate.django.urls")))
