"""The HTML of a ``{% live %}`` block, in Django and in Jinja. js/src/merge/blocks.ts reads it."""

from __future__ import annotations

import html
import math
import re
import secrets
import zlib
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from tidegate.live.pages.submissions import encode_submission

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

REFRESH_HEADER: Final = "Tidegate-Refresh"

_ECHO_HEADER: Final = "Tidegate-Echo"
"""Digits that a refresh finds in its blocks again, unless a cache has answered it."""

_ECHO: Final = re.compile(r"[0-9a-f]{1,16}")

ROUTES: Final = "tidegate.routes"
"""In a request's scope or environment: the paths of the routes that its Jinja blocks follow."""

_MAX_EVERY: Final = 7 * 86400
"""A browser's timer overflows after 24 days."""

_MAX_PADDING: Final = 100
"""In bytes. They are random too, because the response's compression would remove repeated ones."""

_PUNCTUATION: Final = str.maketrans("0123456789abcdef", "()*+,/:;=[]^_`|~")
"""Stands for hex digits, so that a test's ``assertNotContains`` finds no word or number in them."""

_BACKUP: Final = re.compile(r'<template data-tidegate="[^"]*"></template>')
_BASELINE: Final = re.compile(r"<!--tidegate-html [^>]*-->")


class PageRequest(NamedTuple):
    """The request that renders a block. ``path`` is decoded, and ``query`` is not.

    Attributes:
        started: the Unix time of its start. Without it, the page always refreshes once.
        duration: an estimate of the seconds that the server needs for this address.
        fields: what a POST has submitted, from `submissions.list_fields`.
    """

    method: str
    path: str
    query: str
    headers: Any
    started: float | None = None
    duration: float | None = None
    fields: Sequence[tuple[str, str]] = ()


def hash_source(tokens: Iterable[str]) -> str:
    """Return eight hex digits for a template's name, or for some of its text."""
    text = "\0".join(tokens)
    return f"{zlib.crc32(text.encode(errors='replace')):08x}"


def render_block(request: PageRequest, marker: str, content: str, hashes: str = "") -> str:
    """Return `content` between its markers.

    `marker` is ``TAG [CHANNEL SIGNATURE] [every=N]``, and `hashes` has `hash_source` of the block's
    source, its template's name and that template's text. A page compares them to notice a deploy.
    """
    start = _render_marker(request, f"tidegate {marker}")
    if " " in marker or "<" in content:
        start = _render_marker(request, _pack_baseline(request, content, hashes)) + start
    return f"{start}{content}{_render_marker(request, '/tidegate')}"


def render_script(url: str, nonce: object) -> str:
    """Return the element that loads the blocks' script."""
    # django-csp's and Django's nonces are lazy, and false until they are converted.
    attribute = "" if nonce is None else f' nonce="{html.escape(str(nonce))}"'
    return f'<script type="module" src="{html.escape(url)}" data-tidegate{attribute}></script>'


def format_every(value: Any, error: Callable[[str], Exception]) -> str:
    """Return the end of a marker for the argument ``every``, or raise `error`."""
    with suppress(TypeError, ValueError):
        if 0 < (seconds := float(value)) <= _MAX_EVERY:
            return f" every={seconds:g}"
    raise error(
        f"{{% live %}} got every={value!r}. Pass a number of seconds above 0 and up to "
        f"{_MAX_EVERY}, as in every=60."
    )


def _render_marker(request: PageRequest, data: str) -> str:
    """Return a comment. htmx's parser can drop it, so htmx also gets its data in an element."""
    backup = f'<template data-tidegate="{data}"></template>'
    return f"<!--{data}-->{backup if 'HX-Request' in request.headers else ''}"


def _pack_baseline(request: PageRequest, content: str, hashes: str) -> str:
    """Return a marker with a compressed copy of `content`, which js/src/blocks/baseline.ts reads.

    Scripts can change the block before ours runs, and a second render can differ from this one.
    After the copy and its padding come the request's start in milliseconds, `hashes`, the server's
    time in microseconds, what a POST has submitted, and a GET's echo. Each of these may be empty.
    """
    data = _BASELINE.sub("<!--tidegate-html-->", _BACKUP.sub("", content)).encode(errors="replace")
    packed = zlib.compress(data).hex().translate(_PUNCTUATION)
    # Like GZipMiddleware's padding, this blurs the length that a BREACH attack measures.
    padding = secrets.token_hex(secrets.randbelow(_MAX_PADDING)).translate(_PUNCTUATION)
    address = f"{request.path}?{request.query}"
    origin = f"{zlib.crc32(address.encode(errors='replace')):x}" if _is_page(request) else "partial"
    started = request.started if _is_page(request) else None
    details = [
        "" if started is None else f"{int(started * 1000):x}",
        hashes,
        "" if request.duration is None else f"{math.ceil(request.duration * 1e6):x}",
        encode_submission(request.path, request.fields, content),
    ]
    # A proxy may pass only some headers. Without the field, the page suspects no cache.
    is_echo_removed = REFRESH_HEADER in request.headers and _ECHO_HEADER not in request.headers
    if request.method == "GET" and not is_echo_removed:
        echo = request.headers.get(_ECHO_HEADER, "")
        details.append(echo if _ECHO.fullmatch(echo) else "")
    return f"tidegate-html {origin} {packed} {padding} {' '.join(details).translate(_PUNCTUATION)}"


def _is_page(request: PageRequest) -> bool:
    """Return whether a plain GET of the same address would reproduce this response."""
    headers = request.headers
    is_visit = "HX-Boosted" in headers or "HX-History-Restore-Request" in headers
    return request.method == "GET" and not (
        ("HX-Request" in headers and not is_visit)
        or "Turbo-Frame" in headers
        or headers.get("X-Requested-With") == "XMLHttpRequest"
    )
