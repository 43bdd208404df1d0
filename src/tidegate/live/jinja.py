"""``{% live %}…{% endlive %}`` for Jinja, under Flask, Starlette and Litestar.

A block names a route of `Live.channels`. That route authorizes its own requests, so unlike Django's
blocks, these have no signatures.
"""

from __future__ import annotations

import sys
import zlib
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote, unquote, urlsplit
from weakref import WeakSet

import jinja2
from jinja2 import nodes
from jinja2.ext import Extension
from jinja2.lexer import Token
from markupsafe import Markup
from starlette.requests import Request

from tidegate.errors import ConfigError
from tidegate.live.asgi import routes
from tidegate.live.pages.blocks import (
    ROUTES,
    format_every,
    hash_source,
    render_block,
    render_script,
)
from tidegate.live.pages.refresh_warnings import note_plain_block

if TYPE_CHECKING:
    from collections.abc import Iterable

    from jinja2.lexer import TokenStream
    from jinja2.parser import Parser
    from jinja2.runtime import Context

_FILTER: Final = "tidegate_live"


def add_tag(environment: jinja2.Environment, *, renew_sessions: bool) -> None:
    """Add the tag to an environment. Repeating this changes nothing."""
    if _FILTER in environment.filters:
        return
    environment.add_extension(_LiveExtension)
    environment.filters[_FILTER] = _render
    if "flask" in sys.modules:
        from tidegate.live.flask import requests as flask_requests  # noqa: PLC0415 - Flask is optional
        from tidegate.live.flask import routes as flask  # noqa: PLC0415 - Flask is optional

        flask.keep_flashed_messages(environment.globals)
        # Its blocks may follow the route of another application.
        if isinstance(app := getattr(environment, "app", None), sys.modules["flask"].Flask):
            flask_requests.track_requests(app, renew_sessions=renew_sessions)


class _LiveExtension(Extension):
    tags = {"live"}  # noqa: RUF012 - declared by Jinja

    def filter_stream(self, stream: TokenStream) -> Iterable[Token]:
        """Put each block's hashes for `render_block` behind the name of its tag."""
        tokens = list(stream)
        values = [str(token.value) for token in tokens]
        starts: list[int] = []  # the positions of the open tags' names
        sources: dict[int, str] = {}
        for index, token in enumerate(tokens):
            if token.test("name:live") and tokens[index - 1].type == "block_begin":
                starts.append(index)
                sources[index] = ""  # if it is never closed, the parser reports that
            elif token.test("name:endlive") and starts:
                start = starts.pop()
                sources[start] = hash_source(values[start:index])
        template = hash_source([str(stream.name)]) + hash_source(values)
        for index, token in enumerate(tokens):
            yield token
            if index in sources:
                yield Token(token.lineno, "string", sources[index] + template)

    def parse(self, parser: Parser) -> nodes.Node:
        line = next(parser.stream).lineno
        hashes = next(parser.stream).value
        options: dict[str, nodes.Expr] = {}
        while parser.stream.current.type != "block_end":
            token = next(parser.stream)
            is_known = token.test_any("name:url", "name:every") and token.value not in options
            if not is_known or not parser.stream.skip_if("assign"):
                parser.fail(
                    f"{{% live %}} got {token.value!r}, but takes only url= and every=, once each. "
                    "Choose the channels in the function of live.channels.",
                    line,
                )
            options[token.value] = parser.parse_expression()
            parser.stream.skip_if("comma")
        # The position tells a template's tags apart. Unlike a line, it survives most deploys.
        tag = zlib.crc32(f"{parser.name} {parser.free_identifier().name}".encode())
        body = parser.parse_statements(("name:endlive",), drop_needle=True)
        # Unlike a call block, a filter block is no macro, so super() and caller() work in it.
        keywords = [nodes.Keyword(name, value) for name, value in options.items()]
        keywords.append(nodes.Keyword("hashes", nodes.Const(hashes)))
        call = nodes.Filter(None, _FILTER, [nodes.Const(tag)], keywords, None, None)
        return nodes.FilterBlock(body, call).set_lineno(line)


@jinja2.pass_context
def _render(
    context: Context,
    content: str,
    tag: int,
    *,
    url: Any = None,
    every: Any = None,
    hashes: str = "",
) -> str:
    if (found := _find_request(context)) is None:
        note_plain_block(context.name)
        return content
    framework, request = found
    if url is None:
        urls = framework.list_route_urls(request)
        if not urls and _precedes_router(request):
            return content  # a maintenance or error page lacks the path's parameters
        url = _choose_route(urls)
    elif not str(url).startswith(("/", "http://", "https://")):
        raise ConfigError(
            f"{{% live %}} got url={url!r:.80}. Pass the URL of a route of live.channels, as in "
            'url="/live".'
        )
    marker = f"{tag:x} {quote(str(url))} route"
    if every is not None and not isinstance(every, jinja2.Undefined):
        marker += format_every(every, ConfigError)
    html = render_block(framework.describe_request(request), marker, str(content), hashes)
    # An included template is a render of its own, and repeats the script. Browsers run it once.
    # The set belongs to the request, because Jinja caches the context of an imported macro.
    state = request.scope if hasattr(request, "scope") else request.environ
    state.setdefault(ROUTES, set()).add(unquote(urlsplit(str(url)).path))
    renders = state.setdefault("tidegate.renders_with_script", WeakSet())
    if context.eval_ctx not in renders:
        renders.add(context.eval_ctx)
        nonce = context.get("csp_nonce")  # Flask-Talisman's is a function
        script = f"{str(url).partition('?')[0].rstrip('/')}/live.js"
        html += render_script(script, nonce() if callable(nonce) else nonce)
    return Markup(html)  # noqa: S704 - the template has escaped its content


def _find_request(context: Context) -> tuple[Any, Any] | None:
    """Return the current request, after the module that handles its framework."""
    if isinstance(request := context.get("request"), Request):
        return routes, request
    if (package := sys.modules.get("litestar")) and isinstance(request, package.Request):
        from tidegate.live.asgi import litestar  # noqa: PLC0415 - not a dependency of Tidegate

        return litestar, request
    if (package := sys.modules.get("flask")) and package.has_request_context():
        from tidegate.live.flask import routes as flask  # noqa: PLC0415 - not a dependency of Tidegate

        return flask, package.request
    return None


def _precedes_router(request: Any) -> bool:
    """Return whether ASGI middleware answers the request, or it has matched no route."""
    scope = getattr(request, "scope", None)
    return scope is not None and "endpoint" not in scope and "route_handler" not in scope


def _choose_route(urls: set[str]) -> str:
    if len(urls) > 1:
        raise ConfigError(
            f"{{% live %}} could follow any of {', '.join(sorted(urls))}. Pass url= to the tag, "
            "with the route whose channels announce changes to this block."
        )
    if not urls:
        raise ConfigError(
            '{% live %} found no route to follow. Add one with @live.channels(app, "/live"). If '
            "its path has parameters that this page's path lacks, pass url= to the tag."
        )
    return urls.pop()
