"""``{% live "user" user.pk %}…{% endlive %}``."""

from __future__ import annotations

import zlib
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Final

from django import conf, template
from django.contrib.messages.storage import default_storage
from django.core.exceptions import ImproperlyConfigured

from tidegate.capture.channels import ChannelTemplate, check_explicit_name
from tidegate.django.internals import check_internals, unwrap_request
from tidegate.django.mounts import find_script_url
from tidegate.django.requests import describe_route, get_tracked
from tidegate.django.sessions import guard_block
from tidegate.django.signing import sign_channel
from tidegate.django.unwatched import note_channel
from tidegate.gateway.names import is_channel_name
from tidegate.live.pages.blocks import (
    REFRESH_HEADER,
    PageRequest,
    format_every,
    hash_source,
    render_block,
    render_script,
)
from tidegate.live.pages.refresh_warnings import note_discarded_message, note_plain_block
from tidegate.live.pages.submissions import list_fields

register: Final = template.Library()


@dataclass
class _Source:
    """A block's text, its template's name, and the texts of all that template's tags and blocks."""

    own: list[str]
    name: str
    template: list[str]  # shared, and complete only when the template has been parsed

    @cached_property
    def hashes(self) -> str:
        return hash_source(self.own) + hash_source([self.name]) + hash_source(self.template)


class _LiveNode(template.Node):  # type: ignore[misc]
    def __init__(
        self, parts: list[Any], nodelist: Any, tag: int, every: Any, source: _Source
    ) -> None:
        self.nodelist = nodelist
        # As in a model's template, only fields are escaped, and only if there are several.
        self._parts = {f"p{n}": part for n, part in enumerate(parts) if not _is_literal(part)}
        self._channel = ChannelTemplate(
            ":".join(part.var if _is_literal(part) else f"{{p{n}}}" for n, part in enumerate(parts))
        )
        self._tag = tag
        self._every = every
        self._source = source

    def render(self, context: Any) -> str:
        content: str = self.nodelist.render(context)
        request = getattr(context, "request", None) or context.get("request")
        if not hasattr(request, "headers"):
            note_plain_block(self._source.name)
            return content
        _prepare_request(request)
        values = {name: part.resolve(context, True) for name, part in self._parts.items()}
        channel = self._channel.fill(
            {name: getattr(value, "pk", value) for name, value in values.items()}
        )
        marker = f"{self._tag:x}"
        script = ""
        if channel is not None:
            check_explicit_name(channel)  # fail here rather than in the browser
            note_channel(channel)
            marker = " ".join([marker, *sign_channel(request, channel)])
            script = _render_script(context, request)
        if self._every is not None and (every := self._every.resolve(context, True)) is not None:
            marker += format_every(every, template.TemplateSyntaxError)
            script = script or _render_script(context, request)
        return (
            render_block(_describe_request(request), marker, content, self._source.hashes) + script
        )


def _is_literal(part: Any) -> bool:
    """Return whether a model's template could contain this argument outside braces."""
    return isinstance(part.var, str) and not part.filters and is_channel_name(part.var)


def _parse_live(parser: Any, token: Any) -> _LiveNode:
    words = token.split_contents()[1:]
    every = None
    if words and words[-1].startswith("every="):
        every = parser.compile_filter(words.pop().removeprefix("every="))
        if not (every.is_var and every.var.lookups) and not every.filters:
            # A literal fails when the template loads.
            format_every(every.resolve(template.Context()), template.TemplateSyntaxError)
    parts = [parser.compile_filter(part) for part in words]
    if not parts:
        raise template.TemplateSyntaxError(
            '{% live %} needs a channel, as in {% live "user" user.pk %}.'
        )
    if any(
        isinstance(part.var, str) and ("{" in part.var or part.var[-1:] == ":") for part in parts
    ):
        raise template.TemplateSyntaxError(
            f"{{% {token.contents} %}} cannot match a model's channel. Pass its parts without "
            'braces or colons, as in {% live "user" user.pk %}.'
        )
    remaining = list(parser.tokens)  # in reverse order
    nodelist = parser.parse(["endlive"])
    texts = [inner.contents for inner in remaining[len(parser.tokens) :]]
    parser.delete_first_token()
    # The position tells equal tags apart. Unlike a line number, it survives most deploys.
    earlier = parser.extra_data.setdefault("tidegate", [])
    earlier.append(token.contents)
    name = getattr(parser.origin, "template_name", "")
    tag = zlib.crc32(f"{name} {token.contents} {earlier.count(token.contents)}".encode())
    all_texts = parser.extra_data.setdefault("tidegate.texts", [])
    all_texts += [token.contents, *texts]
    return _LiveNode(parts, nodelist, tag, every, _Source(texts, str(name), all_texts))


register.tag("live", _parse_live)


def _prepare_request(request: Any) -> None:
    check_internals()
    plain = unwrap_request(request)
    guard_block(plain)
    # A cached page would never change. ``cache_page`` may see the wrapper, and middleware does not.
    request._cache_update_cache = False
    plain._cache_update_cache = False
    if REFRESH_HEADER in plain.headers and hasattr(plain, "_messages"):
        if getattr(plain._messages, "added_new", False):
            note_discarded_message(describe_route(plain))
        # Nobody sees this response's messages, so leave them for the next page.
        plain._messages = default_storage(plain)


def _describe_request(request: Any) -> PageRequest:
    query = request.META.get("QUERY_STRING", "")
    fields = list_fields(getattr(request, "_post", None))  # only if the application has read it
    page = PageRequest(request.method, request.path, query, request.headers, fields=fields)
    if (tracked := get_tracked(request)) is None:
        return page
    tracked.note_block(describe_route(request))
    page = page._replace(duration=tracked.estimate_duration())
    # With DEBUG, the first refresh logs the unwatched models.
    return page if conf.settings.DEBUG else page._replace(started=tracked.started)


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
    return render_script(url, getattr(request, "csp_nonce", context.get("csp_nonce")))
