"""Finds channel templates that can give rows of different owners the same name."""

from __future__ import annotations

import string
from functools import cache
from itertools import combinations
from typing import TYPE_CHECKING, Final, NamedTuple
from uuid import UUID

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from tidegate.capture.channels import ChannelTemplate

    _Pattern = tuple[tuple[frozenset[str], bool], ...]
    """For each position of a name, the characters that it allows and whether it repeats."""


_TEXT: Final = frozenset(string.printable)
_ALPHABETS: Final[dict[object, frozenset[str]]] = {
    int: frozenset(string.digits),
    UUID: frozenset("0123456789abcdef-"),
}


class _Typed(NamedTuple):
    template: ChannelTemplate
    alphabets: list[frozenset[str]]  # for each field, the characters that its values may have


def find_collisions(templates: Iterable[tuple[ChannelTemplate, Mapping[str, object]]]) -> list[str]:
    """Return a warning for each template, or pair of them, whose names are ambiguous.

    Templates that differ only in their fields' names share their channels on purpose.

    Args:
        templates: each with the Python types of its fields. A field without one counts as text.
    """
    by_text = {
        template.text: _Typed(template, _list_alphabets(template, types))
        for template, types in templates
    }
    warnings = [
        f"The channel template {text!r} can give different values the same name, so one user may "
        "receive another's events. Separate its fields with colons."
        for text, typed in by_text.items()
        if _has_ambiguous_separator(typed)
    ]
    warnings += [
        f"The channel templates {first.template.text!r} and {second.template.text!r} can give the "
        "same name, so one user may receive another's events. Start them with different prefixes."
        for first, second in combinations(by_text.values(), 2)
        if first.template.literals != second.template.literals
        and _overlap(_build_pattern(*first), _build_pattern(*second))
    ]
    return warnings


def _has_ambiguous_separator(typed: _Typed) -> bool:
    """Return whether the text between two fields could also be part of either value."""
    template, alphabets = typed
    neighbours = zip(template.literals[1:], alphabets, alphabets[1:], strict=False)
    return any(set(between) <= left & right for between, left, right in neighbours)


def _list_alphabets(template: ChannelTemplate, types: Mapping[str, object]) -> list[frozenset[str]]:
    # With several fields, `ChannelTemplate.join` escapes the colons in their values.
    may_have_colon = len(template.fields) == len(template.paths) == 1
    text = _TEXT if may_have_colon else _TEXT - {":"}
    return [_ALPHABETS.get(types.get(field), text) for field in template.fields]


def _build_pattern(template: ChannelTemplate, alphabets: list[frozenset[str]]) -> _Pattern:
    pattern = [(frozenset(character), False) for character in template.literals[0]]
    for alphabet, literal in zip(alphabets, template.literals[1:], strict=True):
        pattern += [(alphabet, True), *((frozenset(character), False) for character in literal)]
    return tuple(pattern)


def _overlap(first: _Pattern, second: _Pattern) -> bool:
    """Return whether some name matches both patterns."""

    @cache
    def match_from(left: int, right: int) -> bool:
        if left == len(first) or right == len(second):
            return (left, right) == (len(first), len(second))
        left_characters, left_repeats = first[left]
        right_characters, right_repeats = second[right]
        return bool(left_characters & right_characters) and (
            match_from(left + 1, right + 1)
            or (left_repeats and match_from(left, right + 1))
            or (right_repeats and match_from(left + 1, right))
        )

    return match_from(0, 0)
