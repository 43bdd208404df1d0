"""Nested Ninja instances. Importing Ninja needs Django's settings, so it runs in a subprocess."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.slow

SET_UP = """
import django, pydantic, pytest
from django.conf import settings

settings.configure()
django.setup()

from ninja import Field, Schema
from tidegate import Live, bind
from tidegate.queries.errors import ResultError
from tidegate.queries.serialization.plain import encode_plain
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

def encode(result, model, **options):
    def read() -> model:
        return result

    return encode_with_pydantic(bind(Live.query("users", **options)(read)).model, result)
"""

MASKS = """
rows = {"items": [{"password": "given"}]}
for schema in Validated, Resolved:
    page = pydantic.create_model("Page", __base__=Schema, items=list[schema])
    instance = page(**rows)
    instance.items[0].password = "private"
    with pytest.raises(ResultError, match=f"instances of {schema.__name__}.*Return rows or dicts"):
        encode(instance, page)
    assert encode(rows, page) == b'{"items":[{"password":"***"}]}'
    holder = pydantic.create_model("Holder", user=schema).model_construct(user=rows["items"][0])
    with pytest.raises(ResultError, match="unvalidated dict"):  # no resolver runs without a context
        encode_plain(holder)
    assert encode(schema(password="given"), schema) == b'{"password":"***"}'

page = pydantic.create_model("Page", __base__=Schema, items=list[Plain])
assert encode(page(**rows), page) == b'{"items":[{"password":"given"}]}'
"""

ALIASES = """
class Book(Schema, extra="forbid"):
    author: int | None = Field(None, alias="author_id")  # a ModelSchema's nullable foreign key
    shelf: str = Field(alias="shelf.name")

class Page(Schema):
    items: list[Book]

book = Book(**{"author_id": 1, "shelf.name": "A"})
sent = b'[{"author":1,"shelf":"A"}]'
assert encode([book], list[Book], response_model_by_alias=False) == sent
assert encode({"items": [book]}, Page, response_model_by_alias=False) == b'{"items":%b}' % sent
assert vars(book) == {"author": 1, "shelf": "A"}

class Loan(Schema):
    book: int | None = Field(None, validation_alias=pydantic.AliasChoices("book_id", "bookId"))

assert encode([Loan(bookId=1)], list[Loan], response_model_by_alias=False) == b'[{"book":1}]'
"""

OTHER_FIELDS = """
def send(instance, schema):
    return encode([instance], list[schema], response_model_by_alias=False)

class Public(Schema):
    name: str
    email: str | None = None

class Staff(Schema):
    name: str = Field(alias="nickname")
    legal_name: str = Field(alias="name")
    contact: str = Field(alias="email")

staff = Staff(nickname="ada", name="private", email="private")
assert send(staff, Public) == b'[{"name":"ada","email":null}]'
assert send(staff, Staff) == b'[{"name":"ada","legal_name":"private","contact":"private"}]'

class Author(Schema):
    name: str
    legal_name: str = Field(alias="name", exclude=True)

author = Author(name="private")
author.name = "***"
assert send(author, Author) == b'[{"name":"***"}]'
"""

LOST_VALUES = """
class Contact(Schema):
    email: str = Field(exclude=True)
    shown: str = Field(alias="email")

contact = Contact(email="ada@example.com")
sent = encode([contact], list[Contact], response_model_by_alias=False)
assert sent == b'[{"shown":"ada@example.com"}]'
contact.shown = "***"
with pytest.raises(ResultError, match="Contact, whose field shown.*Return rows or dicts"):
    encode([contact], list[Contact], response_model_by_alias=False)

class Place(Schema):
    city: str | None = Field(None, validation_alias=pydantic.AliasPath("address", "city"))

row = {"address": {"city": "Oslo"}}
assert encode([row], list[Place], response_model_by_alias=False) == b'[{"city":"Oslo"}]'
assert encode([Place()], list[Place], response_model_by_alias=False) == b'[{"city":null}]'
with pytest.raises(ResultError, match="Place, whose field city.*Return rows or dicts"):
    encode([Place(**row)], list[Place], response_model_by_alias=False)
"""

FOUND_VALUES = """
from decimal import Decimal

path = pydantic.AliasPath("address", "city")

class ByName(Schema, validate_by_name=True):
    city: str = Field(validation_alias=path)

class ByChoice(Schema):
    city: str = Field(validation_alias=pydantic.AliasChoices(path, "city"))

class ByAttribute(Schema):
    address: ByName
    city: str = Field(validation_alias=path)

class Converted(Schema):
    price: Decimal
    amount: float = Field(alias="price")

row = {"address": {"city": "Oslo"}, "price": "1.10"}
for schema in ByName, ByChoice, ByAttribute, Converted:
    send = lambda item: encode([item], list[schema], response_model_by_alias=False)
    assert send(schema(**row)) == send(row)

masked = ByAttribute(**row)
masked.city = "***"
with pytest.raises(ResultError, match="ByAttribute, whose field city"):
    encode([masked], list[ByAttribute], response_model_by_alias=False)

class Required(Schema):
    city: str = Field(validation_alias=path)

with pytest.raises(ResultError, match="Required, whose field city.*Return rows or dicts"):
    encode([Required(**row)], list[Required], response_model_by_alias=False)
"""

DEFAULTS = """
class Shelf(Schema):
    books: list[int] = Field([], alias="book_ids")
    room: int = Field(None, alias="room_id")

shelf = Shelf()
shelf.books.append(1)
assert encode([shelf], list[Shelf], response_model_by_alias=False) == b'[{"books":[1],"room":null}]'
"""


def test_a_masked_instance_inside_a_whole_result_instance_is_refused():
    subprocess.run([sys.executable, "-c", SET_UP + MASKS], check=True, timeout=60)


def test_a_nested_instance_keeps_the_values_of_its_aliased_fields():
    subprocess.run([sys.executable, "-c", SET_UP + ALIASES], check=True, timeout=60)


def test_an_alias_does_not_move_a_value_into_another_field():
    subprocess.run([sys.executable, "-c", SET_UP + OTHER_FIELDS], check=True, timeout=60)


def test_an_aliased_field_keeps_a_default_that_was_changed_in_place():
    subprocess.run([sys.executable, "-c", SET_UP + DEFAULTS], check=True, timeout=60)


def test_a_value_that_its_alias_would_lose_is_refused():
    subprocess.run([sys.executable, "-c", SET_UP + LOST_VALUES], check=True, timeout=60)


def test_a_value_that_ninja_finds_again_is_not_refused():
    subprocess.run([sys.executable, "-c", SET_UP + FOUND_VALUES], check=True, timeout=60)
