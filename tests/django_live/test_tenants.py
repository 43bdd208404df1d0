"""The guide's project on django-tenants, and a database for each tenant."""

from pathlib import Path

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
async def answer(question):
    yield f"about {question}"
""",
    "asgi.py": """
from tidegate.django.asgi import get_asgi_application
application = get_asgi_application()
""",
    "urls.py": """
from django.http import HttpResponse
from django.shortcuts import render
from notes import async_views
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
from notes.models import Note
from tidegate.django import broadcasts

call_command("makemigrations", "firms", "notes")
call_command("migrate_schemas", shared=True)
for schema, host in ("north", "127.0.0.1"), ("south", "localhost"):
    firm = Firm.objects.create(schema_name=schema)
    Domain.objects.create(domain=host, tenant=firm)
    with firm:
        User.objects.create_user("ada", password="password")

def check(databases=()):  # for None, Django would inspect every database
    return [(issue.id, issue.obj) for issue in run_checks(tags=["tidegate"], databases=databases)]

broadcasts("firms")(Firm)
assert check(databases=["default"]) == []
broadcasts("notes")(Note)
assert check() == [("tidegate.W006", Note)]
assert check(databases=["default"]) == [("tidegate.W006", Note)]
with override_settings(TENANT_APPS=[]):
    assert check() == []
    assert check(databases=["default"]) == [("tidegate.W006", Note)]
for invalid in "no.such.function", 7:
    with override_settings(TIDEGATE={"USER_ID": invalid}):
        assert check() == [("tidegate.E001", None)]
"""


def adapt_async_views():
    """Return the async views of docs/guides/views.md, changed as the guide to tenants says."""
    listings = {fence.name: fence.text for fence in fences(ROOT / "docs/guides/views.md")}
    views = listings["async_views.py"].replace(
        "runs.start(chat_id, answer(), user=user.pk)",
        'start_answer(runs, request, chat_id, answer(request.POST["question"]))',
    )
    views = views.replace("user=user.pk", "user=await identify_user(request)")
    imports = "from notes.answers import identify_user, start_answer\nfrom notes.llm import answer"
    return f"{imports}\n{views}"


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
def test_tenants_with_equal_ids_have_their_own_runs(create_project):
    project = create_project("postgres")
    set_up_guide(project)
    project.configure('DATABASES["default"]["ATOMIC_REQUESTS"] = False')  # for async views
    with (
        project.serve("asgi") as server,
        log_in(server, "ada") as north,
        log_in(str(server).replace("127.0.0.1", "localhost"), "ada") as south,
    ):
        assert post(north, "/ask/1", question="salaries") == 202
        assert "about salaries" in north.get("/read/1").text
        assert south.get("/read/1").status_code == 404
        assert post(south, "/ask/1", question="lunch") == 202
        for client, own, other in (south, "lunch", "salaries"), (north, "salaries", "lunch"):
            for path in "/read/1", "/":  # The page lists what `on_end` has saved.
                text = client.get(path).text
                assert f"about {own}" in text
                assert other not in text


def test_a_database_for_each_tenant(create_project):
    project = create_project("sqlite")
    project.adopt()
    project.configure('DATABASES["south"] = DATABASES["default"] | {"NAME": "south.db"}')
    output = project.execute("""
from django.contrib.auth.models import User
from django.core.management import call_command
from tidegate.django import broadcasts
from tidegate.testing import capture_published

broadcasts(["own:{@database}:{id}", "mixed:{@schema}"])(User)
with capture_published() as events:
    for alias in "default", "south":
        call_command("migrate", database=alias)
        User.objects.using(alias).create()
print(*(event.channel for event in events))
""")
    assert "own:default:1 mixed:main own:south:1 mixed:main" in output
    assert output.count("is in several databases") == 1
    assert 'Use "mixed:{@database}:{@schema}"' in output
