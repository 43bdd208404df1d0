"""Channel names that contain an application's values, and templates for them."""

from __future__ import annotations

import hashlib
import re
from enum import Enum
from typing import TYPE_CHECKING, Any, Final

from tidegate.errors import ConfigError, InvalidChannelName
from tidegate.gateway.names import checked_name, is_channel_name

if TYPE_CHECKING:
    from collections.abc import Mapping


_FIELD: Final = re.compile(r"\{(\w+)\}")
_DIGEST: Final = re.compile(r"~[0-9a-f]{64}")


def encode_channel(name: str) -> str:
    """Return the gateway's name for a channel whose text after the first ``:`` may be anything.

    Text that the gateway would reject, as in ``user:Zoë``, is replaced by its SHA-256. So is text
    that looks like such a digest, so that no user can choose another's channel. Apply it only once.

    Raises:
        InvalidChannelName: the part before the first ``:`` is invalid.
    """
    if isinstance(name, str):
        namespace, _, rest = name.partition(":")
        if rest and (not is_channel_name(name) or _DIGEST.fullmatch(rest)):
            digest = hashlib.sha256(rest.encode("utf-8", "surrogatepass")).hexdigest()
            if not is_channel_name(encoded := f"{namespace}:~{digest}"):
                raise InvalidChannelName(name)
            return encoded
    return checked_name(name)


class ChannelTemplate:
    """A channel name with fields in braces, such as ``user:{owner_id}``.

    Attributes:
        fields: the names in braces.

    Raises:
        ConfigError: the template is malformed.
    """

    def __init__(self, text: object) -> None:
        if not isinstance(text, str) or not is_channel_name(_FIELD.sub("x", text)):
            raise ConfigError(
                f"The channel template {text!r:.80} is invalid. Use A-Z a-z 0-9 . _ ~ : @ | + = - "
                'and column names in braces, as in "user:{owner_id}".'
            )
        self.text = text
        self.fields: tuple[str, ...] = tuple(_FIELD.findall(text))

    def fill(self, values: Mapping[str, Any]) -> str | None:
        """Return the name before `encode_channel`, or ``None`` if a field is null or empty."""
        texts = {}
        for field in self.fields:
            value = values[field]
            value = value.value if isinstance(value, Enum) else value
            if value is None or not (text := format(value)):
                return None
            texts[field] = text
        return _FIELD.sub(lambda found: texts[found[1]], self.text)
