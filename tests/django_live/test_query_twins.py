"""Serves each schema as a Django Ninja route and as a query, and compares what the two send."""

import pytest

pytestmark = pytest.mark.slow

SET_UP = """
import datetime, json, logging, time, warnings
from typing import Annotated
import pydantic
from django.contrib.auth.models import Group, Permission, User
from django.core.management import call_command
from django.core.wsgi import get_wsgi_application
from django.test import RequestFactory
from django.urls import get_resolver, path
from django.utils.translation import gettext_lazy
from ninja import Field, ModelSchema, Router, Schema
from ninja.testing import TestClient
from pydantic.alias_generators import to_camel
from tidegate.django import bind, query, stream
from tidegate.errors import ConfigError

call_command("migrate", verbosity=0)
User.objects.all().delete()
ada = User.objects.create(
    username="ada", first_name="Ada", password="private", email="private@example.org",
    date_joined=datetime.datetime(2020, 1, 2, 3, 4, 5, 678901, datetime.UTC),
)
ada.groups.create(name="private group")

class Plain(Schema):
    id: int
    username: str

class Dated(Plain):
    date_joined: datetime.datetime
    pause: datetime.timedelta = datetime.timedelta(seconds=90)

class Resolved(Plain):
    email: str

    @staticmethod
    def resolve_email(user):
        return "***"

class Inherited(Resolved):
    first_name: str

class Method(Plain):
    email: str = Field(alias="get_short_name")

class Serialized(Plain):
    email: str

    @pydantic.field_serializer("email")
    def hide(self, email):
        return "***"

class Camel(Resolved):
    model_config = pydantic.ConfigDict(alias_generator=to_camel, populate_by_name=True)
    first_name: str

class HiddenGroup(Schema):
    name: str

    @staticmethod
    def resolve_name(group):
        return f"Group {group.id}"

class Nested(Plain):
    groups: list[HiddenGroup]

class FromModel(ModelSchema):
    class Meta:
        model = User
        fields = ["id", "username", "date_joined", "groups"]

class ForeignKey(ModelSchema):
    class Meta:
        model = Permission
        fields = ["codename", "content_type"]

class Dotted(Schema):
    name: str = Field(alias="content_type.model")

class Page(Schema):
    items: list[Resolved]
    count: int

def load_users():
    return User.objects.prefetch_related("groups")

def load_permissions():
    return Permission.objects.select_related("content_type")[:2]

bound = []
get_resolver().url_patterns.insert(0, path("follow", lambda request: stream(request, bound[-1:])))
application = get_wsgi_application()

def read_query(load, annotation=None, **options):
    def read():
        return load()

    read.__annotations__ = {"return": annotation}
    try:
        bound.append(bind(query("users", **options)(read)))
    except ConfigError as error:
        return f"refused: {error}"
    deadline = time.monotonic() + 60
    while time.monotonic() < deadline:
        environ = RequestFactory().get("/follow", SERVER_NAME="127.0.0.1").environ
        response = application(environ, lambda *_: None)
        response.close()
        text = response.content.decode()
        if "query_failed" in text:
            return "failed"
        if "query_result" in text:
            return json.loads(text.rpartition("data: ")[2].splitlines()[0])["data"]["result"]
    raise TimeoutError
"""

TWINS = """
def compare(schema, load):
    for by_alias in True, False:
        router = Router()
        router.get("/", response=schema, by_alias=by_alias)(lambda request: load())
        route = TestClient(router).get("/").json()
        assert "private" not in str(route), route
        sent = read_query(load, response_model=schema, response_model_by_alias=by_alias)
        assert sent == route, (schema, sent, route)
        assert read_query(load, schema, response_model_by_alias=by_alias) == route, schema

for schema in Plain, Dated, Resolved, Inherited, Method, Serialized, Camel, Nested, FromModel:
    compare(list[schema], load_users)
compare(list[ForeignKey], load_permissions)
compare(list[Dotted], load_permissions)
compare(list[Resolved], lambda: User.objects.values())
compare(Page, lambda: {"items": load_users(), "count": 1})
compare(HiddenGroup, lambda: HiddenGroup.from_orm(Group.objects.get(name="private group")))

# An instance accepts any value after its validation, so the route validates it again.
from typing_extensions import TypedDict

class Keys(TypedDict):
    id: int

class Full(Plain):
    password: str

class Open(Plain):
    model_config = pydantic.ConfigDict(extra="allow")

class Article(Schema):
    author: Plain | None = None
    editor: pydantic.SerializeAsAny[Plain] | None = None
    guest: Open | None = None
    readers: list[Plain] = []
    by_role: dict[str, Plain] = {}
    keys: Keys | None = None
    token: pydantic.SecretStr | None = None
    reply: "Article | None" = None
    boss: str = Field(None, validation_alias="absent.name")

def assign(instance, **values):
    for name, value in values.items():
        setattr(instance, name, value)
    return instance

row = User.objects.values().get()
guest = assign(Open.from_orm(ada), note="private")
values = {
    "author": row, "editor": Full.from_orm(ada), "guest": guest, "readers": [ada, row],
    "by_role": {"owner": row}, "keys": row,
    "reply": assign(Article(), author=row),
}
articles = [
    Article(),
    assign(Article(), **values),
    Article().model_copy(update=values),
    Article.model_construct(**values),
]
compare(list[Article], lambda: articles)
compare(Article | None, lambda: articles[1])
compare(dict[str, Article], lambda: {"first": articles[1]})
assert read_query(lambda: [guest], response_model=list[Open]) == [{"id": ada.id, "username": "ada"}]
assert articles[1].author is row and guest.note == "private"
for options in {"annotation": list[Article]}, {"response_model": list[Article]}:
    sent = read_query(lambda: [assign(Article(), token="private")], **options)
    assert sent[0]["token"] == "**********", sent

# Nothing is loaded, and a tuple has no names.
assert read_query(User.objects.all, list[Nested]) == "failed"
tuples = lambda: User.objects.values_list("email", "id", "username")
assert read_query(tuples, list[Resolved]) == "failed"
assert read_query(User.objects.all, response_model=list[Nested]) == "failed"

# A model that is not Ninja's reads related managers and lazy translations too.
class GroupId(pydantic.BaseModel):
    id: int

class Member(pydantic.BaseModel):
    password: pydantic.SecretStr
    groups: list[GroupId]
    label: str

User.label = gettext_lazy("Member")
member = {"password": "**********", "groups": [{"id": ada.groups.get().id}], "label": "Member"}
assert read_query(load_users, list[Member]) == [member]
assert read_query(load_users, response_model=list[Member]) == [member]

from rest_framework import serializers

class UserSerializer(serializers.Serializer):
    username = serializers.CharField()

assert "cannot be used" in read_query(User.objects.values, list[UserSerializer])
assert "cannot be used" in read_query(User.objects.values, list[User])
data = lambda: UserSerializer(User.objects.all(), many=True).data
assert read_query(data) == [{"username": "ada"}]

# Without a model, chosen columns are sent, and rows are not.
import dataclasses, msgspec
from collections.abc import Sequence
from typing import Any
from django.db.models import QuerySet
from django.utils.functional import SimpleLazyObject

class Untyped(Schema):
    items: Any

@dataclasses.dataclass
class Listing:
    items: list[GroupId]

class MemberStruct(msgspec.Struct):
    label: str
    groups: list[msgspec.defstruct("GroupStruct", [("id", int)])]

ids = [{"id": ada.id}]
assert read_query(lambda: User.objects.values("id"), QuerySet[User]) == ids
assert read_query(lambda: {"items": User.objects.values("id")}, Untyped) == {"items": ids}
assert read_query(lambda: Listing(User.objects.all()), Listing) == {"items": ids}
assert read_query(User.objects.all, Sequence[GroupId]) == ids
del member["password"]
assert read_query(load_users, list[MemberStruct]) == [member]
for rows in User.objects.all, lambda: [SimpleLazyObject(lambda: ada)], lambda: ada.groups:
    for annotation in None, Untyped:
        assert read_query(lambda: {"items": rows()}, annotation) == "failed"
print("checked")
"""

DIFFERENCES = """
from django.db.models.fields.files import FieldFile, FileField
from tidegate.queries.evaluation import results

results._LOG_SECONDS = 0  # all of these queries have one name
log = []
handler = logging.Handler()
handler.emit = lambda record: log.append(record.getMessage())
logging.getLogger("tidegate.live").addHandler(handler)

def read_with_log(*args, **options):
    log.clear()
    return read_query(*args, **options), " ".join(log)

# -- the request

def ask_safely(context):
    try:
        return context["request"]
    except KeyError:
        return None

for ask in (
    lambda context: context["request"],
    lambda context: context.get("request"),
    lambda context: "request" in context and context["request"],
    lambda context: {**context}.get("request"),
    ask_safely,
):
    class ForStaff(Plain):
        email: str | None = None

        @staticmethod
        def resolve_email(user, context):
            request = ask(context)
            return None if request and not request.user.is_staff else user.email

    class Dumped(Plain):
        email: str | None

        @pydantic.field_serializer("email")
        def hide(self, email, info):
            request = ask(info.context)
            return None if request and not request.user.is_staff else email

    for schema in list[ForStaff], list[ForStaff | Plain], list[Dumped]:
        for options in {"annotation": schema}, {"response_model": schema}:
            sent, logged = read_with_log(load_users, **options)
            assert sent == "failed", (schema, options, sent)
            assert "response_model whose resolvers" in logged and "private" not in logged, logged

class WithStatus(Schema):
    status: int

    @staticmethod
    def resolve_status(user, context):
        return context.get("other", context["response_status"])

assert read_query(load_users, response_model=list[WithStatus]) == [{"status": 200}]

# -- instances

from types import SimpleNamespace as Row
from typing import Any

Mask = Annotated[str, pydantic.AfterValidator(lambda text: "***")]

class Halved(Schema):
    id: float

    @staticmethod
    def resolve_id(user):
        return user.id / 2

class HiddenByType(Plain):
    email: Mask

class HiddenInList(Plain):
    email: list[Mask] = []

class HiddenByMethod(Plain):
    email: str

    @pydantic.field_validator("email")
    def hide(cls, email):
        return "***"

class HiddenByModel(Plain):
    email: str

    @pydantic.model_validator(mode="after")
    def hide(self):
        self.email = "***"
        return self

with warnings.catch_warnings(action="ignore"):
    class HiddenByOldMethod(Plain):
        email: str

        @pydantic.validator("email")
        def hide(cls, email):
            return "***"

class ShownByType(HiddenByType):
    email: str

class Untyped(Schema):
    items: Any

hidden = HiddenByType, HiddenInList, HiddenByMethod, HiddenByModel, HiddenByOldMethod
for schema in Resolved, *hidden:
    instance = schema.model_construct(id=1, username="ada", email="private")
    page = pydantic.create_model("Page", __base__=Schema, item=schema)
    plain_page = pydantic.create_model("PlainPage", item=schema)
    for model, result in [
        (list[schema], [instance]),
        (schema | None, instance),
        (list[schema | Plain], [instance]),
        (page, Row(item=instance)),
        (plain_page, plain_page.model_construct(item=instance)),
        (Untyped, {"items": [instance]}),
    ]:
        for option in "annotation", "response_model":
            sent, logged = read_with_log(lambda: result, **{option: model})
            assert sent == "failed" and "Return rows or dicts" in logged, (model, sent, logged)
            assert "private" not in logged, logged

class WithSecret(Plain):  # pydantic's own validators change no value twice
    token: pydantic.SecretStr
    link: pydantic.HttpUrl

class Extended(Halved):
    email: str

masked = {"id": ada.id, "username": "ada", "email": "***"}
linked = {"id": 1, "username": "ada", "token": "**********", "link": "https://example.org/"}
for schema, result, expected in [
    (list[Halved], [ada], [{"id": ada.id / 2}]),
    (Halved, Halved.from_orm(ada), {"id": ada.id / 2}),
    (Halved, Extended.from_orm(ada), {"id": ada.id / 2}),
    (Page, {"items": [ada], "count": 1}, {"items": [masked], "count": 1}),
    (list[HiddenByType], [ShownByType.from_orm(ada)], [masked]),
    (list[WithSecret], [WithSecret(**linked | {"token": "private"})], [linked]),
]:
    for option in "annotation", "response_model":
        sent = read_query(lambda: result, **{option: schema})
        assert sent == expected, (option, schema, sent)

class Overriding(Plain):
    def model_dump(self, **options):
        return {}

page = Page(items=[], count=1)
page.items = [User.objects.values().get()]
assert read_query(lambda: page, response_model=Page) == "failed"
assert read_query(lambda: Overriding.from_orm(ada), Overriding) == "failed"

# -- keys

for option in "annotation", "response_model":
    for schema in list[ForeignKey], dict[str, list[Camel]]:
        assert "response_model_by_alias=False" in read_query(list, **{option: schema})
    assert read_with_log(load_users, **{option: list[Resolved]}) == ([masked], "")

# -- files

class WithFile(Schema):
    image: str

User.image = FieldFile(None, FileField(), "cover.png")
sent, logged = read_with_log(lambda: [ada.image])
assert sent == "failed" and "Ninja schema as response_model" in logged, (sent, logged)
assert read_query(load_users, response_model=list[WithFile]) == [{"image": "/cover.png"}]
print("checked")
"""


def test_a_query_matches_its_ninja_route(create_project):
    project = create_project("sqlite")
    project.adopt()
    output = project.execute(SET_UP + TWINS)
    assert "checked" in output
    assert "private" not in output


def test_requests_instances_and_keys_of_ninja_schemas(create_project):
    project = create_project("sqlite")
    project.adopt()
    assert "checked" in project.execute(SET_UP + DIFFERENCES)


LAZY_NINJA = """
import sys
sys.set_lazy_imports_filter(lambda importer, *_: importer.startswith("ninja"))
sys.set_lazy_imports("all")
"""


def test_a_query_encodes_before_ninja_has_imported_its_encoder(create_project):
    project = create_project("sqlite")
    project.adopt()
    set_up = SET_UP.replace("from ninja.testing import TestClient", "")
    read = "print(read_query(load_users, response_model=list[Dated]))"
    assert "2020-01-02T03:04:05.678Z" in project.execute(LAZY_NINJA + set_up + read)
