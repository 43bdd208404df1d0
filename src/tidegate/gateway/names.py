"""Channel name validation and namespace prefixes."""

from __future__ import annotations

import re

from tidegate.channel.names import DEFAULT_NAMESPACE
from tidegate.errors import InvalidChannelName

__all__ = ["DEFAULT_NAMESPACE", "checked_name", "is_channel_name", "namespace_of"]


_NAME = re.compile(r"[A-Za-z0-9._~:@|+=-]{1,200}", re.ASCII)
_DOTS = frozenset({".", ".."})


def is_channel_name(name: object) -> bool:
    """Check for 1 to 200 of ``A-Z a-z 0-9 . _ ~ : @ | + = -``, other than ``.`` or ``..``."""
    return isinstance(name, str) and _NAME.fullmatch(name) is not None and name not in _DOTS


def checked_name(name: object) -> str:
    """Return a valid channel name, or raise `InvalidChannelName`."""
    if not isinstance(name, str) or _NAME.fullmatch(name) is None or name in _DOTS:
        raise InvalidChannelName(name)
    return name


def namespace_of(name: str) -> str:
    """Return the part before the first ``:``; `DEFAULT_NAMESPACE` without one."""
    namespace, colon, _ = name.partition(":")
    return namespace if colon else DEFAULT_NAMESPACE
