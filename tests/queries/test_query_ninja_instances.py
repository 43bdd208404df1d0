"""Nested Ninja instances. Importing Ninja needs Django's settings, so it runs in a subprocess."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

PROGRAM = """
import django, pydantic, pytest
from django.conf import settings

settings.configure()
django.setup()

from ninja import Schema
from tidegate import Live, bind
from tidegate.queries.errors import ResultError
from tidegate.queries.serialization.validation import encode_with_pydantic

class Plain(Schema):
    password: str

class Validated(Plain):
    @pydantic.field_validator("password")
    def hide(cls, password):
        return "***"

class Resolved(Plain):
    @staticmethod
    def resolve_password(user):
        return "***"

def encode(result, model):
    def read() -> model:
        return result

    return encode_with_pydantic(bind(Live.query("users")(read)).model, result)

rows = {"items": [{"password": "given"}]}
for schema in Validated, Resolved:
    page = pydantic.create_model("Page", __base__=Schema, items=list[schema])
    instance = page(**rows)
    instance.items[0].password = "private"
    with pytest.raises(ResultError, match=f"instances of {schema.__name__}.*Return rows or dicts"):
        encode(instance, page)
    assert encode(rows, page) == b'{"items":[{"password":"***"}]}'
    assert encode(schema(password="given"), schema) == b'{"password":"***"}'

page = pydantic.create_model("Page", __base__=Schema, items=list[Plain])
assert encode(page(**rows), page) == b'{"items":[{"password":"given"}]}'
"""


def test_a_masked_instance_inside_a_whole_result_instance_is_refused():
    subprocess.run([sys.executable, "-c", PROGRAM], check=True, timeout=60)
