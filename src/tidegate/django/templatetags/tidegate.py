"""``{% live "user" user.pk %}…{% endlive %}``. js/src/blocks.ts reads its markers."""

from __future__ import annotations

import hashlib
import re
import zlib
from contextlib import suppress
from typing import Any, Final

from django import template
from django.contrib.messages.storage import default_storage
from django.core.exceptions import ImproperlyConfigured
from django.utils.html import format_html

from tidegate.capture.channels import ChannelTemplate, check_explicit_name
from tidegate.django.internals import check_internals
from tidegate.django.mounts import find_script_url
from tidegate.django.signing import sign_channel
from tidegate.gateway.names import is_channel_name

register: Final = template.Library()

_MAX_EVERY: Final = 7 * 86400
"""A browser's timer overflows after 24 days."""

_PUNCTUATION: Final = str.maketrans("0123456789abcdef", "()*+,/:;=[]^_`|~")
"""Stands for hex digits, so that a test's ``assertNotContains`` finds no word or number in them."""

_BACKUP: Final = re.compile(r'<template data-tidegate="[^"]*"></template>')
_BASELINE: Final = re.compile(r"<!--tidegate-html [^>]*-->")


class _LiveNode(template.Node):  # type: ignore[misc]
    def __init__(self, parts: list[Any], nodelist: Any, tag: int, every: Any) -> None:
        self.nodelist = nodelist
        # As in a model's template, only fields are escaped, and only if there are several.
        self._parts = {f"p{n}": part for n, part in enumerate(parts) if not _is_literal(part)}
        self._channel = ChannelTemplate(
            ":".join(one.var if _is_literal(one) else f"{{p{n}}}" for n, one in enumerate(parts))
        )
        self._tag = tag
        self._every = every

    def render(self, context: Any) -> str:
        content: str = self.nodelist.render(context)
        request = getattr(context, "request", None) or context.get("request")
        if not hasattr(request, "headers"):
            return content
        _prepare_request(request)
        values = {name: part.resolve(context, True) for name, part in self._parts.items()}
        channel = self._channel.fill(
            {name: getattr(one, "pk", one) for name, one in values.items()}
        )
        marker, script = f"{self._tag:x}", ""
        if channel is not None:
            check_explicit_name(channel)  # fail here rather than in the browser
            marker = " ".join([marker, *sign_channel(request, channel)])
            script = _render_script(context, request)
        if self._every is not None and (every := self._every.resolve(context, True)) is not None:
            marker += f" every={_parse_every(every):g}"
            script = script or _render_script(context, request)
        start = _render_marker(request, f"tidegate {marker}")
        if " " in marker or "<" in content:
            start = _render_marker(request, _pack_baseline(request, content)) + start
        return f"{start}{content}{_render_marker(request, '/tidegate')}{script}"


def _is_literal(part: Any) -> bool:
    """Return whether a model's template could contain this argument outside braces."""
    return isinstance(part.var, str) and not part.filters and is_channel_name(part.var)


def _parse_live(parser: Any, token: Any) -> _LiveNode:
    words = token.split_contents()[1:]
    every = None
    if words and words[-1].startswith("every="):
        every = parser.compile_filter(words.pop().removeprefix("every="))
        if not (every.is_var and every.var.lookups) and not every.filters:
            _parse_every(
                every.resolve(template.Context())
            )  # a literal fails when the template loads
    parts = [parser.compile_filter(part) for part in words]
    if not parts:
        raise template.TemplateSyntaxError(
            '{% live %} needs a channel, as in {% live "user" user.pk %}.'
        )
    if any(isinstance(one.var, str) and ("{" in one.var or one.var[-1:] == ":") for one in parts):
        raise template.TemplateSyntaxError(
            f"{{% {token.contents} %}} cannot match a model's channel. Pass its parts without "
            'braces or colons, as in {% live "user" user.pk %}.'
        )
    nodelist = parser.parse(["endlive"])
    parser.delete_first_token()
    # The position tells equal tags apart. Unlike a line number, it survives most deploys.
    earlier = parser.extra_data.setdefault("tidegate", [])
    earlier.append(token.contents)
    name = getattr(parser.origin, "template_name", "")
    tag = zlib.crc32(f"{name} {token.contents} {earlier.count(token.contents)}".encode())
    return _LiveNode(parts, nodelist, tag, every)


def _parse_every(value: Any) -> float:
    with suppress(TypeError, ValueError):
        if 0 < (seconds := float(value)) <= _MAX_EVERY:
            return seconds
    raise template.TemplateSyntaxError(
        f"{{% live %}} got every={value!r}. Pass a number of seconds above 0 and up to "
        f"{_MAX_EVERY}, as in every=60."
    )


register.tag("live", _parse_live)


def _render_marker(request: Any, data: str) -> str:
    """Return a comment. htmx's parser can drop it, so htmx also gets its data in an element."""
    backup = f'<template data-tidegate="{data}"></template>'
    return f"<!--{data}-->{backup if 'HX-Request' in request.headers else ''}"


def _pack_baseline(request: Any, content: str) -> str:
    """Return a marker with a compressed copy of `content`, which js/src/baseline.ts reads.

    Scripts can change the block before ours runs, and a second render can differ from this one.
    """
    data = _BASELINE.sub("<!--tidegate-html-->", _BACKUP.sub("", content)).encode(errors="replace")
    packed = zlib.compress(data).hex().translate(_PUNCTUATION)
    # Like GZipMiddleware's padding, this blurs the length that a BREACH attack measures.
    padding = "." * (hashlib.sha256(data).digest()[0] % 100)
    address = f"{request.path}?{request.META.get('QUERY_STRING', '')}"
    origin = f"{zlib.crc32(address.encode(errors='replace')):x}" if _is_page(request) else "partial"
    return f"tidegate-html {origin} {packed} {padding}"


def _is_page(request: Any) -> bool:
    """Return whether a plain GET of the same address would reproduce this response."""
    headers = request.headers
    is_visit = "HX-Boosted" in headers or "HX-History-Restore-Request" in headers
    return request.method == "GET" and not (
        ("HX-Request" in headers and not is_visit)
        or "Turbo-Frame" in headers
        or headers.get("X-Requested-With") == "XMLHttpRequest"
    )


def _prepare_request(request: Any) -> None:
    check_internals()
    request._cache_update_cache = False  # a cached page would never change
    if "Tidegate-Refresh" in request.headers and hasattr(request, "_messages"):
        # Nobody sees this response's messages, so leave them for the next page.
        request._messages = default_storage(request)


def _render_script(context: Any, request: Any) -> str:
    """Return the script element, once per page."""
    page = context.render_context.dicts[0]  # shared with included templates
    if page.get(_LiveNode):
        return ""
    page[_LiveNode] = True
    if (url := find_script_url(request)) is None:
        raise ImproperlyConfigured(
            '{% live %} needs its URLs. Add path("live/", include("tidegate.django.urls")) to the '
            "project's urlpatterns."
        )
    # django-csp's and Django's nonces are lazy, and false until they are converted.
    nonce = getattr(request, "csp_nonce", context.get("csp_nonce"))
    attribute = "" if nonce is None else format_html(' nonce="{}"', str(nonce))
    return str(
        format_html('<script type="module" src="{}" data-tidegate{}></script>', url, attribute)
    )
