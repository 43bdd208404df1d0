"""What one client may do, and which names a pattern means. Pure."""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING, Any, Final, Literal, Self

import msgspec

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

__all__ = ["EVERYTHING", "SESSION", "Grant", "Right", "id_to_text", "matches"]

Right = Literal["subscribe", "publish", "presence"]
"""What may be done with a channel or session; all else is ``admin``."""

EVERYTHING: Final = "**"
"""The pattern of every name; no channel is called so."""


SESSION: Final = "session/"
"""What the name of a session begins with; no channel's name has a slash."""


class Grant(msgspec.Struct, frozen=True, kw_only=True):
    """What a client may do, who it is, and until when.

    A pattern is a channel's name in which ``*`` stands for one segment between colons, and
    ``{sub}`` for the user. Sessions are called ``session/ID``, as on the command line.

    Attributes:
        user: the user id, or ``None`` if anonymous. An integer or UUID is converted to a string.
        subscribe: patterns of what may be read; ``publish`` and ``presence`` likewise.
        admin: it may see and end what others do.
        tags: events without all of these are not for it.
        expires: seconds since 1970 at which it ends; ``None``: never.
        token_id: what names the credentials it was made of, so that they can be revoked.
    """

    user: str | None = None
    subscribe: tuple[str, ...] = ()
    publish: tuple[str, ...] = ()
    presence: tuple[str, ...] = ()
    admin: bool = False
    tags: Mapping[str, str] | None = None
    expires: float | None = None
    token_id: str | None = None

    def __post_init__(self) -> None:
        """Convert ids to strings, the form in which patterns and revocations compare them."""
        msgspec.structs.force_setattr(self, "user", id_to_text(self.user))
        msgspec.structs.force_setattr(self, "token_id", id_to_text(self.token_id))
        for right in ("subscribe", "publish", "presence"):
            # ("room:*") without a comma would be read as characters, and "*" grants too much.
            if isinstance(patterns := getattr(self, right), str):
                msgspec.structs.force_setattr(self, right, (patterns,))

    @classmethod
    def everything(cls, **more: Any) -> Self:
        """Return a grant of all there is; ``more`` are further attributes."""
        every = (EVERYTHING,)
        return cls(subscribe=every, publish=every, presence=every, admin=True, **more)

    def allows(self, right: Right, name: str) -> bool:
        """Tell whether something may be done with a channel or ``session/ID``."""
        patterns: tuple[str, ...] = getattr(self, right)
        return any(matches(pattern, name, self.user) for pattern in patterns)

    def denied(self, right: Right, names: Iterable[str]) -> list[str]:
        """Return those of some names with which it may not be done."""
        return [name for name in names if not self.allows(right, name)]


def id_to_text(value: object) -> str | None:
    """Convert a user or token id, such as an integer or a UUID, to a string."""
    return value if value is None or isinstance(value, str) else str(value)


def matches(pattern: str, name: str, user: str | None) -> bool:
    """Tell whether a pattern means a name.

    Args:
        pattern: see `Grant`.
        name: a channel's, or ``session/ID``.
        user: what stands for ``{sub}``; a pattern with it means nothing to nobody.
    """
    if pattern == EVERYTHING:
        return True
    kind, theirs = _parted(pattern)
    if not name.startswith(kind):
        return False
    ours = name[len(kind) :].split(":")
    if len(theirs) != len(ours) or "/" in ours[0]:
        return False
    return all(_means(wanted, given, user) for wanted, given in zip(theirs, ours, strict=True))


def _means(wanted: str, given: str, user: str | None) -> bool:
    if wanted == "*":
        return True
    if "{sub}" in wanted:
        # A user with a colon in his name must not reach into other segments.
        # Nor must one called * stand for a name that is yet to be given.
        known = user is not None and "*" not in user
        return known and wanted.replace("{sub}", user or "") == given
    return wanted == given


@lru_cache(maxsize=1024)
def _parted(pattern: str) -> tuple[str, tuple[str, ...]]:
    """Return what a pattern has up to its slash, and its segments."""
    kind, slash, rest = pattern.rpartition("/")
    return kind + slash, tuple(rest.split(":"))
