r"""Globs of event types: ``*``, ``?``, ``[abc]``, ``[a-z]``, ``[^x]`` and ``\``. Pure."""

from __future__ import annotations

import re
import string
from itertools import takewhile
from typing import TYPE_CHECKING, Final

from tidegate.errors import InvalidConfig
from tidegate.events.model.envelope import DLQ_PREFIX, MAX_TYPE

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence


_ALPHABET: Final = frozenset(string.ascii_letters + string.digits + "._-")
_SPECIAL: Final = frozenset("*?[\\")

# The characters allowed at one position, or None for `*`.
_Token = frozenset[str] | None


def is_pattern(text: str) -> bool:
    r"""Return whether a string is a glob (has any of ``* ? [ \``) rather than an event type."""
    return not _SPECIAL.isdisjoint(text)


class Pattern:
    r"""A glob that matches whole event types. ``*`` also matches dots.

    Dead letters match only patterns that start with ``tidegate-dlq.``.

    Raises:
        InvalidConfig: a character class is unclosed or empty, the pattern ends with ``\``, or no
            event type can match.
    """

    __slots__ = (
        *("_beginning", "_covering", "_form", "_meeting", "_of_dlq", "_stars", "_tokens"),
        "text",
    )

    def __init__(self, text: str) -> None:
        self.text = text
        self._take(_parse(text))
        self._of_dlq = self._beginning.startswith(DLQ_PREFIX)
        most = MAX_TYPE + len(DLQ_PREFIX) * self._of_dlq
        if len(self._tokens) - self._tokens.count(None) > most:
            raise InvalidConfig(
                f"pattern {text!a} matches no event type: types have at most {most} characters"
            )

    def _take(self, tokens: list[_Token]) -> None:
        self._tokens = tokens
        self._form = re.compile(_expression(tokens))
        # The literal prefix of every match.
        letters = takewhile(lambda token: token is not None and len(token) == 1, tokens)
        self._beginning = "".join(letter for token in letters for letter in token or ())
        # Sets of token positions are bitmasks, which makes comparing patterns fast.
        self._stars = sum(1 << at for at, token in enumerate(tokens) if token is None)
        self._covering = _PositionMasks(tokens, frozenset.issuperset)
        self._meeting = _PositionMasks(tokens, frozenset.intersection)

    @property
    def tokens(self) -> Sequence[frozenset[str] | None]:
        """The characters that each position allows, or ``None`` for a ``*``."""
        return self._tokens

    def matches(self, event_type: str) -> bool:
        """Whether an event type matches."""
        if event_type.startswith(DLQ_PREFIX) and not self._of_dlq:
            return False
        return self._form.fullmatch(event_type) is not None

    def without_dlq(self) -> Pattern:
        """Return the pattern without its dead-letter prefix."""
        if not self._of_dlq:
            return self
        plain = Pattern("*")
        plain._take(self._tokens[len(DLQ_PREFIX) :])
        return plain

    def covers(self, other: Pattern) -> bool:
        """Return true only if every match of ``other`` also matches this pattern."""
        if not other._beginning.startswith(self._beginning) or other._of_dlq > self._of_dlq:
            return False
        # Positions reachable here for every string that matches the consumed part of `other`.
        ends = self._skip(1)
        for token in other._tokens:
            took = 0 if token is None else (ends & self._covering[token]) << 1
            ends = self._skip(ends & self._stars | took)
            if not ends:
                return False
        return bool(ends >> len(self._tokens))

    def overlaps(self, other: Pattern) -> bool:
        """Whether an event type can match both."""
        if other._of_dlq != self._of_dlq:
            return False
        # Positions reachable in `other` for some string that matches the consumed tokens.
        ends = 1
        everywhere = (2 << len(other._tokens)) - 1
        for token in self._tokens:
            if token is None:
                ends = everywhere & -(ends & -ends)  # all positions from the lowest set bit
            else:
                ends = other._skip(ends)
                ends = ends & other._stars | (ends & other._meeting[token]) << 1
            if not ends:
                return False
        return bool(other._skip(ends) >> len(other._tokens))

    def _skip(self, ends: int) -> int:
        """Add the positions reached when a ``*`` matches nothing. Stars are never adjacent."""
        return ends | (ends & self._stars) << 1

    def __repr__(self) -> str:
        return f"Pattern({self.text!r})"


class _PositionMasks(dict[frozenset[str], int]):
    """Maps a character set to the bitmask of the token positions that fit it."""

    def __init__(
        self,
        tokens: Sequence[_Token],
        fit: Callable[[frozenset[str], frozenset[str]], object],
    ) -> None:
        self._tokens = tokens
        self._fit = fit

    def __missing__(self, others: frozenset[str]) -> int:
        fitting = (
            1 << at
            for at, token in enumerate(self._tokens)
            if token is not None and self._fit(token, others)
        )
        places = self[others] = sum(fitting)
        return places


def _parse(text: str) -> list[_Token]:
    tokens: list[_Token] = []
    at = 0
    while at < len(text):
        char = text[at]
        if char == "*":
            at += 1
            if not tokens or tokens[-1] is not None:
                tokens.append(None)
            continue
        if char == "?":
            allowed = _ALPHABET
            at = at + 1
        elif char == "[":
            allowed, at = _parse_class(text, at + 1)
        else:
            char, at = _parse_char(text, at)
            allowed = frozenset(char) & _ALPHABET
        if not allowed:
            raise InvalidConfig(f"pattern {text!a} matches no event type: see character {at}")
        tokens.append(allowed)
    if not tokens:
        raise InvalidConfig("a pattern is empty; use * to match all event types")
    return tokens


def _parse_char(text: str, at: int) -> tuple[str, int]:
    """Parse one possibly escaped character. Return it and the next index."""
    if text[at : at + 1] == "\\":
        at += 1
    if at >= len(text):
        raise InvalidConfig(f"pattern {text!a} ends too early")
    return text[at], at + 1


def _parse_class(text: str, at: int) -> tuple[frozenset[str], int]:
    """Parse a character class from just after its ``[``. Return it and the next index."""
    negated = text[at : at + 1] == "^"
    if negated:
        at += 1
    found: set[str] = set()
    begin = at
    while text[at : at + 1] != "]" or at == begin:
        if text[at : at + 1] in ("]", "-"):
            raise InvalidConfig(
                f"pattern {text!a} has a misplaced {text[at]} in a class; escape it"
            )
        low, at = _parse_char(text, at)
        high = low
        if text[at : at + 1] == "-":
            if text[at + 1 : at + 2] in ("]", "-"):
                raise InvalidConfig(f"pattern {text!a} has a range without an end; escape the -")
            high, at = _parse_char(text, at + 1)
        found.update(char for char in _ALPHABET if low <= char <= high)
    return frozenset(_ALPHABET - found if negated else found), at + 1


def _expression(tokens: list[_Token]) -> str:
    """Build a regular expression that runs in linear time for any number of ``*``."""
    parts = [""]
    for token in tokens:
        if token is None:
            parts.append("")
        else:
            parts[-1] += f"[{''.join(re.escape(char) for char in sorted(token))}]"
    if len(parts) == 1:
        return parts[0]
    first, *middle, last = parts
    # The earliest match of each part is always enough, so atomic groups avoid backtracking.
    return f"{first}{''.join(f'(?>.*?{part})' for part in middle)}.*{last}"
