from typing import Annotated

from tidegate.config.field_types import integer, string
from tidegate.config.section import Section, get_field_types


class Inner(Section, frozen=True, kw_only=True):
    token: Annotated[str | None, string("a text", ".*", secret=True)] = None


class Outer(Section, frozen=True, kw_only=True):
    size: Annotated[int, integer(0)] = 1
    inner: Inner = Inner()


def test_field_types_list_the_section_keys():
    assert list(get_field_types(Outer)) == ["size"]
    assert get_field_types(Outer)["size"].check(-1) is None
    assert get_field_types(Outer) is get_field_types(Outer)


def test_a_section_shows_all_but_its_secrets():
    assert repr(Outer()) == "Outer(size=1, inner=Inner(token=None))"
    assert repr(Outer(inner=Inner(token="s3cret"))) == "Outer(size=1, inner=Inner(token='...'))"
