"""Return annotations that use the API of pydantic 1."""

import dataclasses
import json
import sys
from typing import Annotated

import pydantic.v1
import pytest

from tidegate.queries.serialization.annotation_filter.filtering import encode_annotated

ROW = {"name": "Ann", "secret": "private"}


def send(annotation):
    def read():
        return ROW

    read.__annotations__ = {"return": annotation}
    return json.loads(encode_annotated(read, ROW))


@pytest.fixture
def only_pydantic_1(monkeypatch):
    monkeypatch.setitem(sys.modules, "pydantic", pydantic.v1)
    monkeypatch.setitem(sys.modules, "pydantic.fields", pydantic.v1.fields)


@dataclasses.dataclass
class WithDefault:
    name: str = pydantic.v1.Field("", max_length=20)


@dataclasses.dataclass
class WithMarker:
    name: Annotated[str, pydantic.v1.Field(max_length=20)]


@dataclasses.dataclass
class WithExclusion:
    name: str
    secret: str = pydantic.v1.Field("", exclude=True)


@pytest.mark.parametrize("model", [WithDefault, WithMarker, WithExclusion])
def test_a_dataclass_with_field_options_chooses_the_fields(only_pydantic_1, model, caplog):
    assert send(model) == {"name": "Ann"}
    assert not caplog.messages
