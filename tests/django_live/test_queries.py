"""Live queries with Django's models and views."""

SCRIPT = """
import dataclasses, json, time
from django.conf import settings
from django.contrib.auth.models import Group, User
from django.core.management import call_command
from django.core.wsgi import get_wsgi_application
from django.db import connection
from django.test import RequestFactory
from django.urls import get_resolver, path
from tidegate.django import bind, query, stream

call_command("migrate", verbosity=0)
User.objects.all().delete()
User.objects.create(username="ada", password="private").groups.create(name="staff")

@dataclasses.dataclass
class PublicGroup:
    name: str

@dataclasses.dataclass
class PublicUser:
    username: str
    is_authenticated: bool = False
    groups: list[PublicGroup] = dataclasses.field(default_factory=list)

USERS = {
    "loaded": User.objects.prefetch_related("groups"),
    "lazy": User.objects.defer("username"),
    "values": User.objects.values(),
    "tuples": User.objects.values_list("password", "username"),
}

@query("users:{kind}")
def list_users(kind) -> list[PublicUser]:
    return USERS[kind].all()

@query("users:{kind}")
async def list_users_async(kind) -> list[PublicUser]:
    return USERS[kind].all()

def follow(request):
    connection.cursor().execute("CREATE TEMP TABLE tenant (name)")  # ends with the connection
    function = list_users_async if "async" in request.GET else list_users
    return stream(request, [bind(function, request.GET["kind"])])

get_resolver().url_patterns.insert(0, path("users", follow))
application = get_wsgi_application()
settings.DEBUG_PROPAGATE_EXCEPTIONS = True

def get(parameters):
    environ = RequestFactory().get(f"/users?{parameters}", SERVER_NAME="127.0.0.1").environ
    response = application(environ, lambda *_: None)
    if response.status_code == 200:  # a 400 has rolled the view's transaction back
        connection.cursor().execute("DROP TABLE tenant")  # as middleware would, after the poll
    response.close()
    return response

def read(parameters):
    deadline = time.monotonic() + 60
    while "query_result" not in (text := get(parameters).content.decode()):
        if "query_failed" in text:
            return "failed"
        assert time.monotonic() < deadline, text
    return json.loads(text.rpartition("data: ")[2].splitlines()[0])["data"]["result"]

loaded = {"username": "ada", "is_authenticated": True, "groups": [{"name": "staff"}]}
assert read("kind=loaded") == read("kind=loaded&async") == [loaded]
assert read("kind=lazy") == read("kind=lazy&async") == "failed"
assert read("kind=values") == [{"username": "ada", "is_authenticated": False, "groups": []}]
assert read("kind=tuples") == "failed"
assert get("kind=").status_code == get("kind=" + "x" * 9000).status_code == 400
print("checked")
"""


def test_models_are_filtered_and_a_bad_argument_gives_a_400(create_project):
    project = create_project("sqlite")
    project.adopt()
    output = project.execute(SCRIPT)
    assert "checked" in output
    assert "prefetch_related" in output
    assert "private" not in output
