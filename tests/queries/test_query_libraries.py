"""If a library changes a private name, a query hides the same values as before, or is refused."""

import dataclasses
import json
from types import SimpleNamespace
from typing import Final, NotRequired, ReadOnly, Required

import msgspec
import pydantic
import pydantic.v1
import pytest
import sqlalchemy as sa
import sqlmodel
from pydantic._internal import _decorators
from sqlalchemy import orm

from tidegate.queries.errors import ResultError
from tidegate.queries.serialization.annotation_filter import pydantic_check
from tidegate.queries.serialization.annotation_filter.filtering import encode_annotated

ROW = {"name": "Ann", "secret": "private"}


def send(annotation, value=ROW):
    """Return what viewers get. Each call has a new function, because annotations are read once."""

    def read():
        return value

    read.__annotations__ = {"return": annotation}
    return json.loads(encode_annotated(read, value))


@pytest.fixture(autouse=True)
def check_pydantic_again():
    pydantic_check._find_problem.cache_clear()
    yield
    pydantic_check._find_problem.cache_clear()


class Public(pydantic.BaseModel):
    name: str


@dataclasses.dataclass
class PublicData:
    name: str


@pydantic.dataclasses.dataclass
class PublicPydanticData:
    name: str


class PublicStruct(msgspec.Struct):
    name: str


class Tables(sqlmodel.SQLModel, registry=orm.registry()):
    pass


class PublicTable(Tables, table=True):
    name: str = sqlmodel.Field(primary_key=True)


@pytest.mark.parametrize(
    "model", [Public, PublicData, PublicPydanticData, PublicStruct, PublicTable]
)
def test_the_installed_libraries_pass(model, caplog):
    assert send(model) == {"name": "Ann"}
    assert not caplog.messages


def test_a_model_of_pydantic_1_gets_its_warning(caplog):
    class Old(pydantic.v1.BaseModel):
        name: str

    assert send(Old) == ROW
    assert "cannot read the fields of Old" in caplog.text


def drop_from_new_models(monkeypatch, name):
    metaclass = type(pydantic.BaseModel)
    create = metaclass.__new__

    def create_without(*args, **kwargs):
        cls = create(*args, **kwargs)
        delattr(cls, name)
        return cls

    monkeypatch.setattr(metaclass, "__new__", staticmethod(create_without))


def drop_from_new_dataclasses(monkeypatch, name):
    create = pydantic.dataclasses.dataclass

    def create_without(cls=None, **options):
        if cls is None:
            return lambda cls: create_without(cls, **options)
        cls = create(cls, **options)
        delattr(cls, name)
        return cls

    monkeypatch.setattr(pydantic.dataclasses, "dataclass", create_without)


def rename_class(monkeypatch, name):
    monkeypatch.setattr(_decorators, name, type("Renamed", (getattr(_decorators, name),), {}))


@pytest.mark.parametrize(
    ("change", "name"),
    [
        (drop_from_new_models, "__pydantic_decorators__"),
        (drop_from_new_dataclasses, "__pydantic_fields__"),
        (drop_from_new_dataclasses, "__pydantic_config__"),
        (rename_class, "PydanticDescriptorProxy"),
    ],
)
def test_a_change_in_pydantic_refuses_annotations_with_models(monkeypatch, change, name):
    change(monkeypatch, name)
    for annotation in list[Public], PublicData, pydantic.RootModel[dict]:
        with pytest.raises(ResultError, match=r"models of pydantic 2.*pass response_model"):
            send(annotation)
    assert send(dict[str, str]) == ROW


def test_a_renamed_kind_of_validator_is_refused():
    @dataclasses.dataclass
    class Changed:
        __pydantic_decorators__ = SimpleNamespace(checks={})
        name: str

    with pytest.raises(ResultError, match=r"cannot read the model Changed .*'validators'"):
        send(Changed)


def test_a_table_whose_constructor_cannot_be_found_is_refused(monkeypatch):
    monkeypatch.delattr(PublicTable.__init__, "_sa_original_init")
    with pytest.raises(ResultError, match="cannot read the model PublicTable"):
        send(PublicTable)


def test_a_struct_without_its_encoded_names_is_refused():
    class Meta(msgspec.StructMeta):
        @property
        def __struct_encode_fields__(self):
            raise AttributeError("__struct_encode_fields__")

    class Changed(msgspec.Struct, metaclass=Meta):
        name: str

    with pytest.raises(ResultError, match="cannot read the model Changed"):
        send(Changed)


def test_a_root_model_needs_no_private_marker(monkeypatch):
    class Members(pydantic.RootModel[list[Public]]):
        pass

    monkeypatch.setattr(Members, "__pydantic_root_model__", False)
    assert send(Members, [ROW]) == [{"name": "Ann"}]


@pytest.mark.parametrize("qualifier", [Final, NotRequired, ReadOnly, Required])
def test_a_qualifier_needs_no_private_name(monkeypatch, qualifier):
    annotation = qualifier[Public]
    monkeypatch.setattr(qualifier, "_name", "Renamed")
    assert send(annotation) == {"name": "Ann"}


def test_a_row_is_recognized_wherever_its_state_is(monkeypatch, caplog):
    class Base(orm.MappedAsDataclass, orm.DeclarativeBase):
        pass

    class Member(Base):
        __tablename__ = "members"
        name: orm.Mapped[str] = orm.mapped_column(primary_key=True)

    row = Member("Ann")
    state = sa.inspect(row)
    del vars(row)["_sa_instance_state"]
    monkeypatch.setattr(orm.attributes, "instance_state", lambda _: state)
    assert send(object, row) == {"name": "Ann"}
    assert "sends these columns of Member" in caplog.text


def test_an_objects_own_attribute_lookup_is_not_asked_for_a_state():
    @dataclasses.dataclass
    class Settings:
        name: str

        def __getattr__(self, name):
            if name.startswith("_sa"):
                raise KeyError(name)
            raise AttributeError(name)

    assert send(PublicData, Settings("Ann")) == {"name": "Ann"}
