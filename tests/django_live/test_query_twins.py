"""Serves each schema as a Django Ninja route and as a query, and compares what the two send."""

import pytest

pytestmark = pytest.mark.slow

SET_UP = """
import datetime, json, logging, time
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
from tidegate.django import query, stream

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
    bound.append(query("users", **options)(read).bind())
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
    annotated = read_query(load, schema)
    assert annotated != "failed" and "private" not in str(annotated), (schema, annotated)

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
    email: Annotated[str, pydantic.AfterValidator(lambda email: "***")] | None = None
    token: pydantic.SecretStr | None = None
    reply: "Article | None" = None
    boss: str = Field(None, validation_alias="absent.name")
    label: Annotated[str, pydantic.AfterValidator(lambda label: label + "!")] = ""

    @staticmethod
    def resolve_label(article):
        return "new"

def assign(instance, **values):
    for name, value in values.items():
        setattr(instance, name, value)
    return instance

row = User.objects.values().get()
guest = assign(Open.from_orm(ada), note="private")
values = {
    "author": row, "editor": Full.from_orm(ada), "guest": guest, "readers": [ada, row],
    "by_role": {"owner": row}, "keys": row, "email": ada.email,
    "reply": assign(Article(), author=row),
}
articles = [
    Article(),
    assign(Article(), **values),
    Article().model_copy(update=values),
    Article.model_construct(label="new!", **values),
]
compare(list[Article], lambda: articles)
compare(Article | None, lambda: articles[1])
compare(dict[str, Article], lambda: {"first": articles[1]})
assert read_query(lambda: [guest], response_model=list[Open]) == [{"id": ada.id, "username": "ada"}]
assert articles[1].author is row and guest.note == "private"
for options in {"annotation": list[Article]}, {"response_model": list[Article]}:
    sent = read_query(lambda: [assign(Article(), token="private")], **options)
    assert sent[0]["token"] == "**********", sent

# A plain schema keeps its keys, and still leaves out what is not loaded.
assert read_query(User.objects.all, list[Nested]) == [{"id": ada.id, "username": "ada"}]
assert [*read_query(load_users, list[Camel])[0]] == ["id", "username", "email", "first_name"]
tuples = read_query(lambda: User.objects.values_list("email", "id", "username"), list[Resolved])
assert tuples == [["***", ada.id, "ada"]]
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

assert read_query(lambda: User.objects.values("id"), list[UserSerializer]) == [{"id": ada.id}]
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

class Halved(Schema):
    id: float
    name: str | None = Field(None, validation_alias="get_short_name")

    @staticmethod
    def resolve_id(user):
        return user.id / 2

class Extended(Halved):
    email: str

class HalvedPage(Schema):
    items: list[Halved]
    count: int

    @staticmethod
    def resolve_count(page):
        return len(page["items"])

class Unmasked(Resolved):
    @staticmethod
    def resolve_email(user):
        return user.email

class HiddenByType(Plain):
    email: Annotated[str, pydantic.AfterValidator(lambda email: "***")]

class ShownByType(HiddenByType):
    email: str

class HiddenByMethod(Plain):
    email: str

    @pydantic.field_validator("email")
    def hide(cls, email):
        return "***"

class ShownByMethod(HiddenByMethod):
    @pydantic.field_validator("email")
    def hide(cls, email):
        return email

class Post(Schema):
    author: Halved

    @pydantic.field_serializer("author")
    def keep(self, author):
        return author

class PlainPage(pydantic.BaseModel):
    items: list[Halved]

class Open(Plain):
    model_config = pydantic.ConfigDict(extra="allow")

class OpenSubclass(Open):
    pass

class OpenPost(Post):
    author: Open

with_extra = OpenSubclass.from_orm(ada)
with_extra.email = ada.email
halved = {"id": ada.id / 2, "name": "Ada"}
masked = {"id": ada.id, "username": "ada", "email": "***"}
for schema, result, expected in [
    (list[Halved], [Halved.from_orm(ada), ada], [halved, halved]),
    (list[Halved], [Extended.from_orm(ada)], [halved]),
    (Halved | None, Halved.from_orm(ada), halved),
    (HalvedPage, {"items": [Halved.from_orm(ada)]}, {"items": [halved], "count": 1}),
    (list[Resolved], [Unmasked.from_orm(ada)], [masked]),
    (list[HiddenByType], [ShownByType.from_orm(ada)], [masked]),
    (list[HiddenByMethod], [ShownByMethod.from_orm(ada)], [masked]),
    (list[Post], [{"author": Extended.from_orm(ada)}], [{"author": halved}]),
    (PlainPage, {"items": [Halved.from_orm(ada)]}, {"items": [halved]}),
    (OpenPost, {"author": with_extra}, {"author": {"id": ada.id, "username": "ada"}}),
]:
    for options in {"annotation": schema}, {"response_model": schema}:
        sent = read_query(lambda: result, **options)
        assert sent == expected, (options, sent)

class Tagged(Halved):
    tags: Annotated[list[str], pydantic.BeforeValidator(lambda text: text.split(","))]

ada.tags = "a,b"
tagged = Tagged.from_orm(ada)
for options in {"annotation": list[Tagged]}, {"response_model": list[Tagged]}:
    assert read_query(lambda: [tagged], **options) == [{**halved, "tags": ["a", "b"]}]
    for field in "id", "name", "tags":
        changed = tagged.model_copy(update={field: {"password": "private"}})
        sent, logged = read_with_log(lambda: [changed], **options)
        assert sent == "failed" and f"{field} (" in logged, (sent, logged)
        assert "private" not in logged, logged

# A route fails on these instances, so their values stand.
import json

Price = Annotated[float, pydantic.AfterValidator(lambda cents: cents / 100)]
Mask = Annotated[str, pydantic.AfterValidator(lambda text: "***")]

class Owner(Schema):
    id: int

class Account(Owner):
    password: str

class Aliased(Schema):
    price: Price = Field(validation_alias="cents")

class Sibling(Schema):
    cents: Price
    owner: Owner | None
    resolve_owner = staticmethod(lambda user: user.last_login)

class Parsed(Schema):
    settings: pydantic.Json[dict[str, int]]
    layout: Annotated[dict, pydantic.BeforeValidator(json.loads)]
    owners: list[Owner] = []

class Adjusted(Aliased):
    @pydantic.model_validator(mode="after")
    def add_fee(self):
        self.price += 1
        return self

# A route has a request, so it accepts these instances, and masks an assigned value.
class Viewed(Schema):
    email: Mask
    path: str

    @staticmethod
    def resolve_path(user, context):
        return context["request"].path

class ViewedWithFallback(Viewed):
    @staticmethod
    def resolve_path(user, context):
        try:
            return context["request"].path
        except KeyError:
            return user.username

class Contact(Schema):
    email: Mask
    title: str = Field(validation_alias="heading")

class ContactWithHeading(Contact):  # has what the alias reads, so a route accepts it too
    heading: str

contact = ContactWithHeading(email="", heading="a").model_copy(update={"email": "private"})
ada.cents = 1250
parsed = Parsed(settings='{"a": 1}', layout='{"b": 2}')
secret = {"id": 1, "password": "private"}
for option in "annotation", "response_model":
    assert read_query(lambda: [contact], **{option: list[Contact]})[0]["email"] == "***"
    for instance, expected in [
        (Aliased.from_orm(ada), {"price": 12.5}),
        (Sibling.from_orm(ada), {"cents": 12.5, "owner": None}),
        (parsed, {"settings": {"a": 1}, "layout": {"b": 2}, "owners": []}),
    ]:
        sent = read_query(lambda: [instance], **{option: list[type(instance)]})
        assert sent == [expected], (option, sent)
    for instance in [
        Sibling.from_orm(ada).model_copy(update={"owner": secret}),
        parsed.model_copy(update={"owners": ["private"]}),
        parsed.model_copy(update={"owners": "private"}),
        parsed.model_copy(update={"owners": secret}),
        parsed.model_copy(update={"layout": {"owner": Account(**secret)}}),
        Viewed.model_construct(email="private", path="/"),
        ViewedWithFallback.model_construct(email="private", path="/"),
    ]:
        sent, _ = read_with_log(lambda: [instance], **{option: list[type(instance)]})
        assert "private" not in str(sent), (option, sent)
assert read_query(lambda: [Adjusted.from_orm(ada)], list[Adjusted]) == [{"price": 13.5}]

# A dict in an untyped place does not decide how often a validator runs.
from collections.abc import Sequence
from typing import Any, Literal
from typing_extensions import TypeAliasType
from ninja.orm.fields import AnyObject

class Labeled(Schema):
    label: Any

def create_product(annotation, options):
    schema = pydantic.create_model("Product", __base__=Aliased, options=(annotation, ...))
    return schema(cents=1250, options=options)

size = {"size": [{"eu": 40}]}
for option in "annotation", "response_model":
    for annotation, options in [
        (Any, size),
        (AnyObject | None, [size]),
        (list, [size]),
        (list[Any] | Owner, [size]),
        (Sequence[Any], [size]),
        (list[Any] | list[str] | Literal["all"], [size]),
        (TypeAliasType("Options", list[Any]), [size]),
        (tuple[Owner, Any], [{"id": 1}, size]),
        (dict[str, list[AnyObject]], {"a": [size]}),
        (list[Labeled], [{"label": size}]),
    ]:
        product = create_product(annotation, options)
        sent = read_query(lambda: [product], **{option: list[type(product)]})
        assert sent == [{"price": 12.5, "options": options}], (option, annotation, sent)
    for annotation, assigned in [
        (tuple[Owner, Any] | None, (secret, size)),
        (list[Any] | Owner | None, secret),
    ]:
        product = create_product(annotation, None).model_copy(update={"options": assigned})
        sent, _ = read_with_log(lambda: [product], **{option: list[type(product)]})
        assert "private" not in str(sent), (option, annotation, sent)

# What a resolver has returned was validated once, as by the route, whatever its type.
import enum

class Role(enum.StrEnum):
    OWNER = "owner"

class Avatar(Schema):
    model_config = pydantic.ConfigDict(extra="allow")
    url: Annotated[str, pydantic.AfterValidator(lambda path: "/media/" + path)]
    badge: Halved | None = None
    source: pydantic.FileUrl | None = None
    token: pydantic.SecretStr | None = None

class Card(Schema):
    avatars: list[pydantic.SerializeAsAny[Avatar]]
    by_size: dict[str, Avatar]
    settings: pydantic.Json[dict[str, int]]
    role: Annotated[Role, pydantic.BeforeValidator({1: "owner"}.get)]

    resolve_avatars = staticmethod(lambda user: [{"url": "a.png", "source": "file:///a"}])
    resolve_by_size = staticmethod(lambda user: {})
    resolve_settings = staticmethod(lambda user: '{"size": 1}')
    resolve_role = staticmethod(lambda user: 1)

class FullAvatar(Avatar):
    password: str

card = Card.from_orm(ada)
expected = {
    "avatars": [{"url": "/media/a.png", "badge": None, "source": "file:///a", "token": None}],
    "by_size": {}, "settings": {"size": 1}, "role": "owner",
}
keys = {"url": "a.png", "password": "private"}
for options in {"annotation": list[Card]}, {"response_model": list[Card]}:
    sent = read_query(lambda: [card], **options)
    assert sent == [expected], sent
    for update in [
        {"avatars": [keys]},
        {"avatars": [FullAvatar(**keys)]},
        {"avatars": [card.avatars[0].model_copy(update={"password": "private"})]},
        {"avatars": [card.avatars[0].model_copy(update={"badge": keys})]},
        {"avatars": [card.avatars[0].model_copy(update={"token": "private"})]},
        {"by_size": {"small": keys}},
    ]:
        sent, _ = read_with_log(lambda: [card.model_copy(update=update)], **options)
        assert "private" not in str(sent), (update, sent)

class Short(Schema):
    name: str

    @staticmethod
    def resolve_name(user):
        return user.first_name

class Long(Short):  # the resolver of `Short` fails on its instances
    email: str

    @staticmethod
    def resolve_name(user):
        return user.username

assert read_query(lambda: [Long.from_orm(ada)], list[Short]) == [{"name": "ada"}]

class ForAll(ForStaff):
    @staticmethod
    def resolve_email(user):
        return user.email

for options in {"annotation": list[ForStaff]}, {"response_model": list[ForStaff]}:
    sent, logged = read_with_log(lambda: [ForAll.from_orm(ada)], **options)
    assert sent == "failed" and "asks for the request" in logged, (sent, logged)

# -- keys

def serialize_with(change):
    class Changed(ForeignKey):
        @pydantic.model_serializer(mode="wrap")
        def change_fields(self, handler):
            fields = handler(self)
            change(fields)
            return fields

    return Changed

sent, logged = read_with_log(load_permissions, response_model=list[ForeignKey])
assert [*sent[0]] == ["codename", "content_type_id"]
assert logged.count("response_model_by_alias=False") == 1
for by_alias in True, False:
    options = {"response_model": list[ForeignKey], "response_model_by_alias": by_alias}
    assert read_with_log(load_permissions, **options)[1] == ""
assert read_with_log(load_users, response_model=list[Resolved]) == ([masked], "")

for change in (
    lambda fields: fields.pop("content_type", None),
    lambda fields: fields.update(content_type=None),
    lambda fields: fields.pop("content_type", None) or fields.pop("codename"),
):
    schema = dict[str, list[serialize_with(change)]]
    load = lambda: {"items": load_permissions()}
    sent, logged = read_with_log(load, response_model=schema)
    assert sent == "failed" and "response_model_by_alias=False" in logged, (sent, logged)
    assert read_query(load, response_model=schema, response_model_by_alias=True) != "failed"

for change in (
    lambda fields: fields.pop("codename"),
    lambda fields: fields.pop("content_type_id"),
    lambda fields: fields.update({key.upper(): fields.pop(key) for key in [*fields]}),
):
    sent, logged = read_with_log(load_permissions, response_model=list[serialize_with(change)])
    assert sent != "failed" and "unlike its Ninja route" in logged, (sent, logged)

class Crossed(Schema):
    author: Plain = Field(alias="user")
    user: str | None = Field(None, alias="login")

assert read_query(lambda: {"user": ada}, response_model=Crossed)["user"]["id"] == ada.id

for annotation, value, replacement in [
    (Plain, ada, None), (Plain, ada, "anonymous"), (int, 1, None), (list[Plain], [ada], []),
]:
    class Anonymous(Schema):
        author: annotation = Field(alias="user")

        @pydantic.model_serializer(mode="wrap")
        def hide(self, handler):
            fields = handler(self)
            return {"author": replacement} if "author" in fields else fields

    sent, logged = read_with_log(lambda: {"user": value}, response_model=Anonymous)
    assert sent == "failed" and "response_model_by_alias=False" in logged, (sent, logged)

# -- files

class WithFile(Schema):
    image: str

User.image = FieldFile(None, FileField(), "cover.png")
sent, logged = read_with_log(load_users, list[WithFile])
assert sent == "failed" and "Ninja schema as response_model" in logged, (sent, logged)
assert read_query(load_users, response_model=list[WithFile]) == [{"image": "/cover.png"}]
print("checked")
"""

ASSIGNED = """
from copy import deepcopy
from types import SimpleNamespace as Row
from typing import Any
from pydantic import AfterValidator

def drop_token(config):
    return {key: config[key] for key in config if key != "token"}

def delete_token(config):
    del config["token"]
    return config

def divide(quote):
    return {"price": quote["price"] / 100}

def divide_in_place(quote):
    quote["price"] /= 100
    return quote

def hash_token(config):
    config["token"] = "#" + config["token"][:3]
    return config

def pop_token(config):
    assert config.pop("token", None)
    return config

def hide_size(config):
    assert config["size"] < 10
    return {"size": 0}

def ask_for_request(text, info):
    return text if info.context is None else info.context["request"].path

def run_statement(value):
    User.objects.count()
    return value

def checked_by(validator, annotation=Any):
    return Annotated[annotation, AfterValidator(validator)]

class Accepted(Schema):  # a route accepts its instances
    pass

class Rejected(Schema):
    team: str = Field(validation_alias="team_name")

class Resolving(Schema):
    resolve_value = staticmethod(lambda row: row.value)

class RejectedResolving(Rejected, Resolving):
    pass

class Constant(Schema):
    resolve_value = staticmethod(lambda row: 1250)

class Querying(Schema):
    resolve_value = staticmethod(lambda row: run_statement(row.value))

class Guessing(Schema):
    @staticmethod
    def resolve_value(row, context):
        try:
            return context["request"].price
        except (KeyError, TypeError):
            return row.value

class Hook(Schema):
    config: checked_by(drop_token)
    price: Price

class RejectedHook(Hook, Rejected):
    pass

def check(base, annotation, stored, expected, *, assigned=None, warns):
    for option in "annotation", "response_model":
        schema = pydantic.create_model("Item", __base__=base, value=(annotation, ...))

        def load():
            items = [schema.from_orm(Row(team_name="a", value=deepcopy(stored))) for _ in "ab"]
            if assigned is not None:
                for item in items:
                    item.value = deepcopy(assigned)
            return items

        sent, logged = read_with_log(load, **{option: list[schema]})
        case = option, base, annotation, sent, logged
        assert sent != "failed" and [item["value"] for item in sent] == [expected] * 2, case
        assert logged.count("Item.value") == (1 if warns else 0), case
        assert ("return rows or dicts" in logged) == warns and "private" not in logged, case

config = {"size": 1, "token": "private"}
public = {"size": 1}
check(Rejected, Mask, "a", "***", warns=False)
check(RejectedResolving, checked_by(drop_token), config, public, warns=False)
check(Rejected, Owner | None, None, {"id": 1}, assigned=secret, warns=False)
check(Constant, Price, 0, 12.5, warns=False)
for base in Accepted, Resolving:
    check(base, Mask, "a", "***", assigned="private", warns=False)
    check(base, checked_by(drop_token), {}, public, assigned=config, warns=False)
for base in Rejected, RejectedResolving:
    check(base, Mask, "a", "private", assigned="private", warns=True)
    check(base, Price, 1250, 12.5, warns=True)
    for masked in checked_by(drop_token), checked_by(drop_token, dict), checked_by(delete_token):
        check(base, masked, config, public, assigned=config, warns=True)
    check(base, list[checked_by(drop_token)], [], [public], assigned=[config], warns=True)
    for divided in checked_by(divide), checked_by(divide_in_place, dict):
        check(base, divided, {"price": 1250}, {"price": 12.5}, warns=True)
    rounded = checked_by(lambda quote: {"price": quote["price"] // 100})
    check(base, rounded, {"price": 1250}, {"price": 12}, warns=True)
    for validator in hide_size, lambda config: {"size": 0}:
        check(base, checked_by(validator), public, {"size": 0}, assigned=public, warns=True)
    hook = Hook(config={}, price=1250).model_copy(update={"config": config})
    check(base, list[Hook], [], [{"config": public, "price": 12.5}], assigned=[hook], warns=True)

# A change in place stays, even if a third validation would repeat it or fail.
hashed = {"size": 1, "token": "#pri"}
check(Rejected, checked_by(hash_token), config, hashed, assigned=config, warns=True)
check(Rejected, list[checked_by(hash_token)], [], [hashed], assigned=[config], warns=True)
check(Rejected, checked_by(pop_token), config, public, assigned=config, warns=True)
check(RejectedResolving, checked_by(divide_in_place), {"price": 1250}, {"price": 12.5}, warns=True)

class Node(Schema):
    parent: Any = Field(None, exclude=True)

node = Node()
node.parent = node
assert read_query(lambda: [node], response_model=list[Node]) == [{}]

# Looking for a change fails no query, and an attempt that lacked something confirms nothing.
check(Querying, Price, 1250, 12.5, warns=True)
check(Guessing, Price, 1250, 12.5, warns=True)
check(Resolving, checked_by(run_statement), public, public, warns=True)
check(RejectedResolving, checked_by(lambda tags: tags.append("a") or tags), [], ["a"], warns=True)
check(Resolving, checked_by(ask_for_request), "a", "a", warns=True)

hook = RejectedHook(config={}, price=1250, team_name="a").model_copy(update={"config": config})
for option in "annotation", "response_model":
    sent = read_query(lambda: [hook], **{option: list[RejectedHook]})
    assert sent == [{"team": "a", "config": public, "price": 12.5}], sent

# A route does not validate an instance that is the whole result.
for option in "annotation", "response_model":
    for annotation, value, warns in (
        (Mask, "***", False),
        (checked_by(ask_for_request), "a", False),
        (Mask, "private", True),
        (checked_by(hash_token), config, True),
    ):
        schema = pydantic.create_model("Whole", __base__=Schema, value=(annotation, ...))
        whole = schema.model_construct(value=deepcopy(value))
        sent, logged = read_with_log(lambda: whole, **{option: schema})
        assert sent == {"value": value} and ("Whole.value" in logged) == warns, (sent, logged)
print("checked assignments")
"""


def test_a_query_matches_its_ninja_route(create_project):
    project = create_project("sqlite")
    project.adopt()
    output = project.execute(SET_UP + TWINS)
    assert "checked" in output
    assert output.count("cannot read the fields of UserSerializer") == 1
    assert "private" not in output


def test_requests_instances_and_keys_of_ninja_schemas(create_project):
    project = create_project("sqlite")
    project.adopt()
    assert "checked assignments" in project.execute(SET_UP + DIFFERENCES + ASSIGNED)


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
