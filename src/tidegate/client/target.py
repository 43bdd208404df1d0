"""URLs, headers and channel selection for client requests."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any, Final, Self
from urllib.parse import parse_qs, quote, urlsplit, urlunsplit

import msgspec

from tidegate.errors import InvalidChannelName

if TYPE_CHECKING:
    from tidegate.client.cursor import Cursor


# Repeats the gateway's rule, because the client must not import the gateway.
_NAME = re.compile(r"[A-Za-z0-9._~:@|+=-]{1,200}", re.ASCII)

MAX_URL: Final = 8000
"""Maximum URL length. Longer channel lists are sent in a ``POST`` body."""

_VERSION: Final = "v1"
_MOUNT: Final = "session"
_ROUTES: Final = frozenset({"events", "load", "snapshot"})


def checked_channel(name: object) -> str:
    """Return `name` if it is a valid channel name; otherwise raise `InvalidChannelName`."""
    if not isinstance(name, str) or _NAME.fullmatch(name) is None or name in {".", ".."}:
        raise InvalidChannelName(name)
    return name


@dataclass(frozen=True, slots=True)
class Selection:
    """The channels, filter and starting point of a stream request.

    See `connect` for the fields. `channels` is empty if the URL already lists them.
    """

    channels: tuple[str, ...] = ()
    tags: Mapping[str, str] = field(default_factory=dict)
    tail: int | None = None
    from_beginning: bool = False

    @classmethod
    def given(
        cls,
        channels: Iterable[str] | None,
        tags: Mapping[str, str] | None = None,
        tail: int | None = None,
        from_beginning: bool = False,
    ) -> Self:
        """Validate the caller's arguments and remove duplicate channels.

        Raises:
            InvalidChannelName: a channel name is invalid.
            TypeError: an argument has the wrong type.
            ValueError: `channels` is empty, a value is out of range, or options conflict.
        """
        if isinstance(channels, str) or not isinstance(channels, Iterable | None):
            raise TypeError("channels must be a list of names")
        names = tuple(dict.fromkeys(checked_channel(name) for name in channels or ()))
        if channels is not None and not names:
            raise ValueError("channels must contain at least one channel")
        if tail is not None and (isinstance(tail, bool) or not isinstance(tail, int)):
            raise TypeError(f"tail must be an int, not {type(tail).__name__}")
        if tail is not None and tail < 0:
            raise ValueError(f"tail must be 0 or more, not {tail}")
        if tail is not None and from_beginning:
            raise ValueError("pass tail or from_beginning, not both")
        return cls(names, _checked_tags(tags), tail, bool(from_beginning))

    @property
    def has_options(self) -> bool:
        """Whether any field differs from its default."""
        return self != Selection()

    def resumed(self) -> Selection:
        """Return a copy without a starting point, for use with a cursor."""
        return replace(self, tail=None, from_beginning=False)

    def query(self) -> list[tuple[str, str]]:
        """Return query parameters with percent-encoded values."""
        items = [("channel", quote(name, safe=":@")) for name in self.channels]
        if self.from_beginning:
            items.append(("from", "beginning"))
        elif self.tail:
            items.append(("tail", str(self.tail)))
        items += [("tags", quote(f"{key}:{value}", safe=":")) for key, value in self.tags.items()]
        return items

    def body(self) -> dict[str, Any]:
        """Return the equivalent ``POST`` body."""
        body: dict[str, Any] = {"channels": list(self.channels)}
        if self.from_beginning:
            body["from"] = "beginning"
        elif self.tail:
            body["tail"] = self.tail
        if self.tags:
            body["tags"] = dict(self.tags)
        return body


def _checked_tags(tags: Mapping[str, str] | None) -> dict[str, str]:
    if not isinstance(tags, Mapping | None):
        raise TypeError(f"tags must be a mapping of str to str, not {type(tags).__name__}")
    for key, value in (tags or {}).items():
        if not all(isinstance(text, str) for text in (key, value)):
            raise TypeError("tags must be a mapping of str to str")
        if not key or ":" in key:
            raise ValueError(
                f"a tag name must be non-empty and contain no colon: {ascii(key)[:80]}"
            )
        try:
            f"{key}:{value}".encode()
        except UnicodeEncodeError:
            tag = ascii(f"{key}:{value}")[:80]
            raise ValueError(f"a tag contains a lone surrogate: {tag}") from None
    return dict(tags or {})


@dataclass(frozen=True, slots=True)
class Request:
    """An HTTP request, independent of the library that sends it."""

    url: str
    headers: Mapping[str, str]
    body: bytes | None = None

    @property
    def method(self) -> str:
        """``POST`` if there is a body, otherwise ``GET``."""
        return "GET" if self.body is None else "POST"


@dataclass(frozen=True, slots=True)
class Target:
    """A stream's URL and related endpoints.

    Attributes:
        events: the stream's URL.
        load: the state endpoint; sessions only.
        capabilities: the capabilities endpoint; sessions only.
        channels: the channel names; ``None`` unless this is a channel stream.
        selection: parameters to add to the request.
    """

    events: str
    load: str | None = None
    capabilities: str | None = None
    channels: tuple[str, ...] | None = None
    selection: Selection = field(default_factory=Selection)

    @classmethod
    def read(cls, url: str) -> Self:
        """Parse a stream URL.

        ``…/session/ID`` and its routes identify a session; ``…/v1/stream`` identifies the channels
        in its query. Other URLs are used unchanged. The query applies to the stream request only.

        Raises:
            TypeError: `url` is not a string.
            ValueError: `url` is not an HTTP or HTTPS URL with a host.
        """
        if not isinstance(url, str):
            raise TypeError(f"a URL must be a str, not {type(url).__name__}")
        try:
            parts = urlsplit(url.strip())
            usable = parts.scheme in {"http", "https"} and parts.hostname and parts.port != 0
        except ValueError:
            usable = False
        if not usable:
            raise ValueError("the URL must start with http://HOST or https://HOST")
        parts = parts._replace(fragment="")
        path = parts.path.rstrip("/").split("/")
        if path[-1] in _ROUTES and path[-3:-2] == [_MOUNT]:
            path.pop()
        if path[-2:] == [_VERSION, "stream"]:
            return cls(urlunsplit(parts), channels=_named(parts.query))
        if path[-2:-1] != [_MOUNT] or not path[-1]:
            return cls(urlunsplit(parts))
        base = "/".join(path[:-2])
        session = "/".join(path)
        bare = parts._replace(query="")
        return cls(
            events=urlunsplit(parts._replace(path=f"{session}/events")),
            load=urlunsplit(bare._replace(path=f"{session}/load")),
            capabilities=urlunsplit(bare._replace(path=f"{base}/capabilities")),
        )

    @classmethod
    def of_channels(cls, url: str, selection: Selection) -> Self:
        """Build a channel target from a base URL, including any mount path, or ``…/v1/stream``.

        Raises:
            InvalidChannelName: the URL contains an invalid channel name.
            TypeError: `url` is not a string.
            ValueError: `url` is invalid or a session URL, or channels are listed in both or neither
                of `url` and `selection`.
        """
        target = cls.read(url)
        if target.load is not None:
            raise ValueError(
                "channels, tail, from_beginning and tags require a server's base URL or "
                "…/v1/stream, not a session URL"
            )
        named = target.channels or ()
        if named and selection.channels:
            raise ValueError("the URL already lists channels; omit channels=")
        channels = tuple(checked_channel(name) for name in named) or selection.channels
        if not channels:
            raise ValueError("no channels given; pass channels=[…] or add ?channel= to the URL")
        if target.channels is None:
            events = gateway_url(target.events, "stream")
            return replace(target, events=events, channels=channels, selection=selection)
        return replace(target, channels=channels, selection=selection)

    def live_only(self) -> Target:
        """Return a copy that starts with live events."""
        return replace(self, selection=self.selection.resumed())

    def stream(
        self,
        *,
        cursor: Cursor | None,
        token: str | None,
        headers: Mapping[str, str],
        parameters: Mapping[str, str],
        keep_tail: bool = False,
    ) -> Request:
        """Build the request that opens the stream.

        The token is sent in a header, never in the URL. Protocol headers override `headers`, and
        the URL's own query overrides `parameters`. A cursor replaces the selection's starting
        point, but with `keep_tail` the tail's length is sent too.
        """
        own = {
            "Accept": "text/event-stream",
            "Accept-Encoding": "identity",
            "Cache-Control": "no-store",
            **bearer(token),
        }
        selection = self.selection
        if cursor is not None:
            selection = selection.resumed()
            if keep_tail:
                selection = replace(selection, tail=self.selection.tail)
            own["Last-Event-ID"] = cursor.text
            if cursor.plain and cursor.epoch is not None:
                own["Tidegate-Epoch"] = cursor.epoch
        url = _with_query(self.events, [*selection.query(), *parameters.items()])
        body = None
        if len(url) > MAX_URL and selection.channels:
            url = _with_query(self.events, parameters.items())
            body = msgspec.json.encode(selection.body())
            own["Content-Type"] = "application/json"
        return Request(url, merge_headers(headers, own), body)

    def preflight(self, *, token: str | None, headers: Mapping[str, str]) -> Request:
        """Build the ``/capabilities`` request. Raises `ValueError` unless this is a session."""
        if self.capabilities is None:
            raise ValueError(
                "max_queued requires a URL of the form …/session/ID/events, to locate the "
                "server's /capabilities"
            )
        own = {"Accept": "application/json", "Accept-Encoding": "identity", **bearer(token)}
        return Request(self.capabilities, merge_headers(headers, own))


def gateway_url(url: str, *path: str) -> str:
    """Return the URL of the route ``/v1/<path>``, percent-encoding each segment.

    `url` is the gateway's base, stream or publish URL, validated by `Target.read`. Its query is
    kept only for the stream route.
    """
    parts = urlsplit(Target.read(url).events)
    base = parts.path.rstrip("/").split("/")
    if base[-2:-1] == [_VERSION] and base[-1] in {"stream", "publish"}:
        del base[-2:]
    full = "/".join([*base, _VERSION, *(quote(part, safe=":@~") for part in path)])
    query = parts.query if path == ("stream",) else ""
    return urlunsplit(parts._replace(path=full, query=query))


def bearer(token: str | None) -> dict[str, str]:
    """Return the ``Authorization`` header, or no header if `token` is ``None``.

    Raises:
        TypeError: the token is not a string.
        ValueError: the token is empty or invalid in a header. The message omits it.
    """
    if token is None:
        return {}
    if not isinstance(token, str):
        raise TypeError(f"a token must be a str, not {type(token).__name__}")
    if not token or not all("!" <= character <= "~" for character in token):
        raise ValueError("a token must be one or more visible ASCII characters, without spaces")
    return {"Authorization": f"Bearer {token}"}


def _named(query: str) -> tuple[str, ...]:
    """Return the distinct channels in a query string."""
    return tuple(dict.fromkeys(parse_qs(query, keep_blank_values=True).get("channel", ())))


def _with_query(url: str, items: Iterable[tuple[str, str]]) -> str:
    """Add the query parameters that the URL does not already have."""
    parts = urlsplit(url)
    present = {item.partition("=")[0] for item in parts.query.split("&")}
    query = [parts.query] if parts.query else []
    query += [f"{name}={value}" for name, value in items if name not in present]
    return urlunsplit(parts._replace(query="&".join(query)))


def redact_url(url: str) -> str:
    """Return a URL that is safe to log: no credentials, and no query, which may hold a ticket."""
    parts = urlsplit(url)
    host = parts.netloc.rpartition("@")[2]
    return ascii(urlunsplit((parts.scheme, host, parts.path, "", "")))[1:-1]


def merge_headers(headers: Mapping[str, str], own: Mapping[str, str]) -> dict[str, str]:
    """Merge headers case-insensitively; `own` takes precedence."""
    taken = {name.lower() for name in own}
    return {**{n: v for n, v in headers.items() if n.lower() not in taken}, **own}
