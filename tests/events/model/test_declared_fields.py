"""An event stores and sends only the fields that its class declares."""

import json
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Any, TypedDict

import msgspec
import pydantic
import pytest

from tidegate.errors import UnknownPayload
from tidegate.events import RawEvent, event
from tidegate.events.model.declaration import Declaration


@dataclass
class Member:
    name: str


@dataclass
class Account(Member):
    password_hash: str


@dataclass
class EqualAccount(Account):
    def __eq__(self, other):
        return True

    __hash__ = None


class Login(msgspec.Struct):
    password_hash: str
    name: str


class Profile(TypedDict):
    name: str


class PublicModel(pydantic.BaseModel):
    name: str


class PrivateModel(pydantic.BaseModel):
    name: str
    password_hash: str


def encode(made):
    return json.loads(Declaration("member.joined", type(made), None, ()).encode(made))


def build_dataclass(hint, value):
    return dataclass(type("Joined", (), {"__annotations__": {"member": hint}}))(value)


def build_struct(hint, value):
    return msgspec.defstruct("Joined", [("member", hint)])(value)


def build_assigned_model(hint, value):
    return pydantic.create_model("Joined", member=(hint, ...)).model_construct(member=value)


BUILDERS = [build_dataclass, build_struct, build_assigned_model]
PRIVATE_DICT = {"password_hash": "secret", "name": "ann"}


@pytest.mark.parametrize("build", BUILDERS)
@pytest.mark.parametrize(
    "value", [Account("ann", "secret"), EqualAccount("ann", "secret"), PRIVATE_DICT]
)
@pytest.mark.parametrize(
    ("hint", "wrap"),
    [
        (Member, lambda value: value),
        (Member | None, lambda value: value),
        (list[Member], lambda value: [value]),
        (dict[str, list[Member]], lambda value: {"team": [value]}),
    ],
)
def test_a_field_holds_only_what_its_class_declares(build, value, hint, wrap):
    assert encode(build(hint, wrap(value))) == {"member": wrap({"name": "ann"})}


@pytest.mark.parametrize("hint", [Member, Profile])
@pytest.mark.parametrize("value", [Login("secret", "ann"), PrivateModel(**PRIVATE_DICT)])
def test_another_class_is_narrowed(hint, value):
    assert encode(build_dataclass(hint, value)) == {"member": {"name": "ann"}}


def test_an_event_class_is_narrowed_as_the_data_of_another_type():
    joined = build_dataclass(Member, Account("ann", "secret"))
    event("member.narrowed")(type(joined))
    assert RawEvent("joined", joined).encode() == b'{"member":{"name":"ann"}}'


def test_another_model_is_narrowed():
    event = build_assigned_model(PublicModel, PrivateModel(**PRIVATE_DICT))
    assert encode(event) == {"member": {"name": "ann"}}


@pytest.mark.parametrize("build", BUILDERS)
def test_a_value_that_cannot_be_narrowed_is_refused(build):
    with pytest.raises(UnknownPayload):
        encode(build(Member, {"password_hash": "secret"}))


def test_open_fields_keep_their_values():
    @dataclass
    class Scored:
        anything: Any
        at: datetime
        labels: dict = field(default_factory=dict)

    event = Scored(Account("ann", "x"), datetime(2027, 1, 2, tzinfo=UTC), {"a": [1.5, None]})
    assert encode(event) == {
        "anything": {"name": "ann", "password_hash": "x"},
        "at": "2027-01-02T00:00:00Z",
        "labels": {"a": [1.5, None]},
    }


def test_a_dropped_field_is_not_taken_for_a_lost_value():
    @dataclass
    class Nickname:
        name: str | None

    assert encode(build_dataclass(Nickname, {"score": 1.5, "name": None})) == {
        "member": {"name": None}
    }
