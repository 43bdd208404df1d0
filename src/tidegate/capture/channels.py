"""Channel names that contain an application's values, and templates for them."""

from __future__ import annotations

import hashlib
import re
from enum import Enum
from typing import TYPE_CHECKING, Any, Final

from tidegate.errors import ConfigError, InvalidChannelName
from tidegate.gateway.names import checked_name, is_channel_name

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence


# These fields name where a row is stored, and not one of its columns.
SCHEMA: Final = "@schema"
DATABASE: Final = "@database"

_FIELD: Final = re.compile(rf"\{{(\w+(?:\.\w+)*|{SCHEMA}|{DATABASE})\}}")
_PLACEHOLDER: Final = re.compile(rf"\{{(?:[\w.]*|{SCHEMA}|{DATABASE})\}}")
_SEPARATOR: Final = re.compile(r"[:._~@|+=-]")
_DIGEST: Final = re.compile(r"~[0-9a-f]{64}")
# A percent sign is escaped only where it would read as an escape, so other values stay as they are.
_ESCAPE_LIKE: Final = re.compile(r"%(?=3A|25)")


def channel_name(template: str, /, *parts: Any) -> str:
    """Return the channel that a model's template gives for these values.

    Use it instead of an f-string when a name has several parts that may contain a colon::

        channel_name("notes", team, member)  # the same as "notes:{team}:{member}" in a template
        channel_name("user:{name}:billing", name)
        channel_name("user:{@schema}:{owner_id}", schema, user.id)

    The PostgreSQL function ``tidegate_channel`` takes the same arguments.

    Args:
        template: a template whose fields the parts fill in order, or a prefix that they follow.
        parts: the values. An enum stands for its value.

    Raises:
        ConfigError: the template is malformed, or has another number of fields.
        InvalidChannelName: a part is ``None`` or empty. Such a row has no channel.
    """
    text = template if "{" in str(template) else f"{template}{':{}' * len(parts)}"
    parsed = ChannelTemplate(_PLACEHOLDER.sub("{part}", text))
    if len(parts) != len(parsed.fields):
        raise ConfigError(
            f"The channel template {template!r:.80} has {len(parsed.fields)} fields, but "
            f"{len(parts)} values were given. Pass one value for each."
        )
    if (name := parsed.join(parts)) is None:
        raise InvalidChannelName((template, *parts))
    return name


def encode_channel(name: str) -> str:
    """Return the gateway's name for a channel that may contain any text.

    Text that the gateway would reject, as in ``user:Zoë``, is replaced by its SHA-256. So is text
    that looks like such a digest, so that no user can choose another's channel. The namespace
    before the first ``:`` is kept if it is valid. Apply this only once.

    Raises:
        InvalidChannelName: the name is empty or not a string.
    """
    if not name or not isinstance(name, str):
        raise InvalidChannelName(name)
    namespace, colon, rest = name.partition(":")
    if is_channel_name(name) and not _DIGEST.fullmatch(rest if colon else name):
        return name
    if rest and is_channel_name(encoded := f"{namespace}:{_hash(rest)}"):
        return encoded
    return _hash(name)


def check_explicit_name(name: object) -> None:
    """Raise `InvalidChannelName` for an invalid name that no template with a prefix can give.

    ``room.café`` is encoded as a template's result would be. ``my news`` is more likely a mistake.
    """
    if not isinstance(name, str) or not _SEPARATOR.search(name):
        checked_name(name)


def escape_value(text: str) -> str:
    """Return a value as it appears in a name that has several fields."""
    return _ESCAPE_LIKE.sub("%25", text).replace(":", "%3A")


def _hash(text: str) -> str:
    return "~" + hashlib.sha256(text.encode("utf-8", "surrogatepass")).hexdigest()


class ChannelTemplate:
    """A channel name with fields in braces, such as ``user:{owner_id}`` or ``team:{board.team}``.

    Attributes:
        fields: the names in braces.
        literals: the text before, between and after them.
        paths: the fields that lead to a column, which `SCHEMA` and `DATABASE` do not.
        reserved: by field, the characters with which a value could get another owner's channel.
            Only validation keeps them out of the field. `refuse_collisions` adds them.

    Raises:
        ConfigError: the template is malformed.
    """

    def __init__(self, text: object) -> None:
        if not isinstance(text, str) or not is_channel_name(_FIELD.sub("x", text)):
            raise ConfigError(
                f"The channel template {text!r:.80} is invalid. Use A-Z a-z 0-9 . _ ~ : @ | + = - "
                'and column names in braces, as in "user:{owner_id}". For tenants, there are also '
                "{@schema} and, in Django, {@database}."
            )
        self.text = text
        pieces = _FIELD.split(text)
        self.literals: tuple[str, ...] = tuple(pieces[::2])
        self.fields: tuple[str, ...] = tuple(pieces[1::2])
        self.paths = tuple(field for field in self.fields if field not in (SCHEMA, DATABASE))
        self.reserved: dict[str, frozenset[str]] = {}

    def find_unsafe_field(self, values: Mapping[str, Any]) -> str | None:
        """Return a field whose value puts one of its `reserved` characters into the name."""
        for field, characters in self.reserved.items():
            if not characters.isdisjoint(self._format(values[field])):
                return field
        return None

    def fill(self, values: Mapping[str, Any]) -> str | None:
        """Return the name before `encode_channel`, or ``None`` if a field is null or empty."""
        return self.join([values[field] for field in self.fields])

    def join(self, values: Sequence[Any]) -> str | None:
        """Like `fill`, with the values in the order of `fields`."""
        name = self.literals[0]
        for value, literal in zip(values, self.literals[1:], strict=True):
            if not (text := self._format(value)):
                return None
            name += text + literal
        return name

    def _format(self, given: Any) -> str:
        value = given.value if isinstance(given, Enum) else given
        text = "" if value is None else format(value)
        if len(self.fields) > 1:  # otherwise ("a:b", "c") and ("a", "b:c") would share a channel
            return escape_value(text)
        return text
