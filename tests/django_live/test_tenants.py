"""The guide's project on django-tenants."""

from pathlib import Path

import httpx
import pytest

from tests.django_live.project import find_stream, log_in, post
from tests.live.helpers import next_event, read_stream
from tests.support.manual import ROOT, fences

SETTINGS = """
ALLOWED_HOSTS += ["localhost"]
SHARED_APPS = ["django_tenants", "firms", "django.contrib.contenttypes"]
TENANT_APPS = [*INSTALLED_APPS, "notes"]
TENANT_MODEL, TENANT_DOMAIN_MODEL = "firms.Firm", "firms.Domain"
DATABASES["default"]["ENGINE"] = "django_tenants.postgresql_backend"
DATABASE_ROUTERS = ["django_tenants.routers.TenantSyncRouter"]
MIDDLEWARE.insert(0, "django_tenants.middleware.main.TenantMainMiddleware")
TEMPLATES[0]["OPTIONS"]["context_processors"] += ["django.template.context_processors.request"]
"""
FILES = {
    "firms/models.py": """
from django_tenants.models import DomainMixin, TenantMixin
class Firm(TenantMixin): pass
class Domain(DomainMixin): pass
""",
    "notes/llm.py": """
from django.contrib.auth.models import User

async def answer(request):
    user = await User.objects.aget()
    yield f"about {request.POST['question']} for {user.email}"

def answer_sync(question):
    yield f"about {question} for {User.objects.get().email}"

def save(status, output):
    User.objects.get().note_set.create(text="".join(output))
""",
    "notes/views.py": """
from concurrent.futures import ThreadPoolExecutor
from django.http import HttpResponse
from notes.llm import answer_sync, save
from tidegate.django import get_gateway

def ask(request, chat_id):
    source = answer_sync(request.POST["question"])
    get_gateway().runs.sync.start(chat_id, source, user=request.POST.get("user", 1), on_end=save)
    return HttpResponse(status=202)

async def ask_from_loop(request, chat_id):
    return ask(request, chat_id)

def read(request, chat_id):
    run = get_gateway().runs.sync.get(chat_id, user=request.GET.get("user", 1))
    return run.sync.stream(request) if run else HttpResponse(status=404)

def find_in_task(request, chat_id):
    runs = get_gateway().runs
    run = ThreadPoolExecutor().submit(runs.sync.get, chat_id, user=request.GET["user"]).result()
    return HttpResponse(status=200 if run else 404)
""",
    "notes/late.py": """
import asyncio
import threading
from asgiref.sync import sync_to_async
from django.db import connection
from django.http import HttpResponse
from tidegate.django import get_gateway
from tidegate.runs import tenants

tasks = []

def sync_only(get_response):
    return lambda request: get_response(request)

async def schedule(request):
    gate = asyncio.Event()
    tasks.append((gate, asyncio.create_task(start(gate, request.GET["user"], request.GET["how"]))))
    return HttpResponse(status=202)

async def start(gate, user, how):
    async def generate():
        yield await sync_to_async(lambda: connection.schema_name)()

    await gate.wait()
    runs = get_gateway().runs
    if how == "await":
        run = await runs.start(how, generate(), user=user)
    else:
        run = await asyncio.to_thread(runs.sync.start, how, generate(), user=user)
    await run.wait()
    return str([event.data async for event in run.events()])

async def release(request):
    gate, task = tasks.pop()
    await asyncio.sleep(0.2)  # Django ends a request after it has sent the response
    gate.set()
    try:
        return HttpResponse(await task)
    except Exception as error:
        return HttpResponse(repr(error))

async def find(request):
    run = await get_gateway().runs.get(request.GET["how"], user=request.GET["user"])
    return HttpResponse(status=200 if run else 404)

async def block(request):
    tenants._READ_SECONDS = 0.1
    done = threading.Event()
    busy = asyncio.create_task(sync_to_async(done.wait)(20))
    await asyncio.sleep(0)
    try:
        get_gateway().runs.sync.get("key", user=1)
    except RuntimeError as error:
        return HttpResponse(str(error))
    finally:
        done.set()
        await busy
    return HttpResponse()
""",
    "asgi.py": """
from tidegate.django.asgi import get_asgi_application
application = get_asgi_application()
""",
    "urls.py": """
from django.http import HttpResponse
from django.shortcuts import render
from notes import async_views, late, views
from notes.live import follow_notes
from tidegate.django.runtime import get_runtime

def write(request):
    note = request.user.note_set.create(text=request.tenant.schema_name)
    note.save()
    request.user.note_set.update(text="edited")
    note.delete()
    return HttpResponse()

def add(request):
    request.user.note_set.create(text=request.tenant.schema_name)
    return HttpResponse()

def revoke(request):
    runtime = get_runtime(None)
    runtime.submit(runtime.service.gateway.revoke(user="1@north")).result(60)
    return HttpResponse()

urlpatterns[:0] = [
    path("", lambda request: render(request, "notes.html")),
    path("write", write),
    path("add", add),
    path("notes", follow_notes),
    path("revoke", revoke),
    path("ask/<int:chat_id>", async_views.ask),
    path("read/<int:chat_id>", async_views.read),
    path("sync/ask/<int:chat_id>", views.ask),
    path("sync/read/<int:chat_id>", views.read),
    path("loop/ask/<int:chat_id>", views.ask_from_loop),
    path("task/<int:chat_id>", views.find_in_task),
    *(path(view.__name__, view) for view in (late.schedule, late.release, late.find, late.block)),
    path("live/", include("tidegate.django.urls")),
]
""",
}
SET_UP = """
from django.contrib.auth.models import User
from django.core.checks import run_checks
from django.core.management import call_command
from django.test import override_settings
from firms.models import Domain, Firm
from tidegate.django import broadcasts

call_command("makemigrations", "firms", "notes")
call_command("migrate_schemas", shared=True)
for schema, host in ("north", "127.0.0.1"), ("south", "localhost"):
    firm = Firm.objects.create(schema_name=schema)
    Domain.objects.create(domain=host, tenant=firm)
    with firm:
        User.objects.create_user("ada", f"ada@{schema}", "password")

def check(databases=()):  # for None, Django would inspect every database
    return [(issue.id, issue.obj) for issue in run_checks(tags=["tidegate"], databases=databases)]

broadcasts("firms")(Firm)
assert check(databases=["default"]) == []
for invalid in "no.such.function", 7:
    with override_settings(TIDEGATE={"USER_ID": invalid}):
        assert check() == [("tidegate.E001", None)]
"""


def adapt_async_views():
    """Return the async views of docs/guides/views.md, which name no tenant, with an `on_end`."""
    listings = {fence.name: fence.text for fence in fences(ROOT / "docs/guides/views.md")}
    views = listings["async_views.py"].replace(
        "answer(), user=user.pk", "answer(request), user=user.pk, on_end=sync_to_async(save)"
    )
    return f"from asgiref.sync import sync_to_async\nfrom notes.llm import answer, save\n{views}"


def set_up_guide(project, *, limits_calls=False):
    project.configure(f"{SETTINGS}TENANT_LIMIT_SET_CALLS = {limits_calls}")
    guide = {
        fence.name: fence.text for fence in fences(ROOT / "docs/guides/tenants.md") if fence.name
    }
    guide["notes/async_views.py"] = adapt_async_views()
    for name, text in (FILES | guide).items():
        Path(name).parent.mkdir(parents=True, exist_ok=True)
        with Path(name).open("a") as file:
            file.write(text)
    project.configure("INSTALLED_APPS = list(dict.fromkeys(SHARED_APPS + TENANT_APPS))")
    project.execute(SET_UP)


@pytest.mark.backends  # django-tenants is in the dependency group `dev`
@pytest.mark.parametrize("limits_calls", [False, pytest.param(True, marks=pytest.mark.long)])
def test_the_guide(create_project, limits_calls):
    project = create_project("postgres")
    set_up_guide(project, limits_calls=limits_calls)
    with (
        project.serve("runserver") as server,
        log_in(server, "ada") as north,
        log_in(str(server).replace("127.0.0.1", "localhost"), "ada") as south,
        read_stream(south.base_url.join(find_stream(south)), cookies=south.cookies) as frames,
    ):
        assert post(north, "/revoke") == 200
        with north.stream("GET", find_stream(north)) as response:
            assert response.is_client_error
        assert post(north, "/write") == post(south, "/write") == 200
        assert [next_event(frames) for _ in range(4)] == [
            ("user:south:1", "note.created", {"id": 1, "text": "south"}),
            ("user:south:1", "note.updated", {"id": 1, "text": "south"}),
            ("user:south:1", "note.updated", {"id": 1, "text": "edited"}),
            ("user:south:1", "note.deleted", {"id": 1, "text": "edited"}),
        ]
        with read_stream(south.base_url.join("/notes"), cookies=south.cookies) as results:
            assert next(results)["data"] == {"result": []}
            assert post(north, "/add") == post(south, "/add") == 200
            assert next(results)["data"] == {"result": [{"id": 2, "text": "south"}]}


@pytest.mark.backends
@pytest.mark.parametrize(
    ("server_name", "routes"),
    [
        ("asgi", [("/ask", "/read"), ("/sync/ask", "/read"), ("/ask", "/sync/read")]),
        ("runserver", [("/sync/ask", "/sync/read"), ("/loop/ask", "/sync/read")]),
    ],
    ids=["asgi", "wsgi"],
)
def test_tenants_with_equal_ids_have_their_own_runs(create_project, server_name, routes):
    project = create_project("postgres")
    set_up_guide(project)
    project.configure('DATABASES["default"]["ATOMIC_REQUESTS"] = False')  # for async views
    with (
        project.serve(server_name) as server,
        log_in(server, "ada") as north,
        log_in(str(server).replace("127.0.0.1", "localhost"), "ada") as south,
    ):
        for key, (ask, read) in enumerate(routes):
            assert post(north, f"{ask}/{key}", question=f"pay {key}") == 202
            assert south.get(f"{read}/{key}").status_code == 404
            assert post(south, f"{ask}/{key}", question=f"lunch {key}") == 202
            for client, own, other in (
                (south, f"lunch {key} for ada@south", "ada@north"),
                (north, f"pay {key} for ada@north", "ada@south"),
            ):
                for path in f"{read}/{key}", "/":  # The page lists what `on_end` has saved.
                    text = client.get(path).text
                    assert own in text
                    assert other not in text

        if server_name == "runserver":
            assert "the request's thread was busy" in north.get("/block").text

        # An id with its own schema is valid without a tenant, but not in another tenant.
        assert post(north, "/sync/ask/9", question="pay", user="1@north") == 202
        assert north.get("/task/9?user=1@north").status_code == 200
        assert north.get("/sync/read/9?user=1").status_code == 404
        assert south.get("/sync/read/9?user=1@north").status_code == 404


@pytest.mark.backends
@pytest.mark.parametrize("middleware", [[], ["notes.late.sync_only"]], ids=["async", "sync"])
def test_task_that_outlives_its_request(create_project, middleware):
    project = create_project("postgres")
    set_up_guide(project)
    project.configure(f"""
DATABASES["default"]["ATOMIC_REQUESTS"] = False
MIDDLEWARE = [MIDDLEWARE[0], *{middleware}]
ALLOWED_HOSTS += ["public.test"]
SHOW_PUBLIC_IF_NO_TENANT_FOUND = True
""")
    north = "127.0.0.1"
    with project.serve("asgi") as server, httpx.Client(base_url=str(server), timeout=60) as client:

        def visit(host, path, user, how):
            return client.get(path, params={"user": user, "how": how}, headers={"Host": host})

        def start_late(host, user, how):
            assert visit(host, "/schedule", user, how).status_code == 202
            return client.get("/release").text

        for how in "await", "thread":
            for user in "1", "ada@example.com":
                refusal = start_late(north, user, how)
                assert refusal.startswith("ConfigError")
                assert 'user="1@north"' in refusal
            assert "'north'" in start_late(north, "1@north", how)
            assert visit(north, "/find", "1@north", how).status_code == 200
            assert visit("localhost", "/find", "1@north", how).status_code == 404

            # A worker that one tenant's request has started may serve another tenant.
            assert "'public'" in start_late(north, "1@south", how)
            assert visit("localhost", "/find", "1@south", how).status_code == 200

            assert "'public'" in start_late("public.test", "1", how)
            assert visit("public.test", "/find", "1", how).status_code == 200
            assert visit(north, "/find", "1", how).status_code == 404
