"""Sends a run's items unchanged, for a front end that already reads the application's format."""

from __future__ import annotations

import logging
import re
from dataclasses import replace
from functools import cache, partial
from typing import TYPE_CHECKING, Any, Final

from tidegate.runs.reader import interruption
from tidegate.runs.streams import RunProtocol, RunStream

if TYPE_CHECKING:
    from collections.abc import Awaitable

    from starlette.requests import Request
    from starlette.types import Message, Receive, Scope, Send

    from tidegate.errors import RunFailed
    from tidegate.runs.streams import RunSource

_log: Final = logging.getLogger("tidegate.runs")

_MEDIA_TYPE: Final = re.compile(r"[\w.+-]+/[\w.+-]+( *;[ -~]*)?", re.ASCII)
_CHARSET: Final = re.compile(r';\s*charset\s*=\s*"?([^";\s]*)')


class RunBody(RunStream):
    """The response of ``run.stream(media_type=...)``.

    The application's format has no frame for a failure. So unless the client has received all of a
    finished or stopped run, this leaves the body open and raises `RunFailed`. The server then
    breaks the connection, as it does for a plain view whose generator raises.
    """

    _writes_sse = False

    def __init__(
        self, source: RunSource, request: Request, media_type: str, **options: Any
    ) -> None:
        content_type = _build_content_type(media_type)
        source = replace(source, protocol=RunProtocol(self._note_end), is_body=True)
        super().__init__(source, request, **options)
        self._is_whole = False  # the feed has returned the last item of a run that did not fail
        self._failure: RunFailed | None = None  # why the feed has ended otherwise
        self._is_broken = False  # the writer wanted to end a body that is not whole
        self.headers["content-type"] = content_type
        self.headers["cache-control"] = "no-store, no-transform"
        self.headers["x-content-type-options"] = "nosniff"
        self.headers.setdefault("content-encoding", "identity")  # compression holds text back

    def _note_end(self, failure: RunFailed | None) -> bytes:
        """Record the outcome. An abandoned last write reports a second one, an interruption."""
        self._is_whole = failure is None or failure.code == "stopped"
        self._failure = None if self._is_whole else failure
        return b""

    async def _deliver(self, scope: Scope, receive: Receive, send: Send, **arguments: Any) -> None:
        if scope.get("http_version") == "1.0":
            _warn_about_http_1_0()
        await super()._deliver(scope, receive, partial(self._send, send), **arguments)
        if self._is_broken:
            # The writer calls `_send` under a timeout, which could swallow an error raised there.
            raise self._failure or interruption()

    def _send(self, send: Send, message: Message) -> Awaitable[None]:
        ends_body = message.get("more_body") is False
        if ends_body and not self._is_whole:
            self._is_broken = True
            message = {**message, "more_body": True}
        return send(message)


def _build_content_type(media_type: str) -> str:
    charset = _CHARSET.search(media_type.lower())
    is_utf_8 = charset is None or charset[1] in ("utf-8", "utf8")
    if not _MEDIA_TYPE.fullmatch(media_type) or not is_utf_8:
        raise ValueError(
            f'media_type must be a type such as "text/plain", with no charset other than UTF-8, '
            f"not {media_type!r}"
        )
    if charset is None and media_type.lower().startswith("text/"):
        return f"{media_type}; charset=utf-8"
    return media_type


@cache
def _warn_about_http_1_0() -> None:
    _log.warning(
        "A run with media_type= was requested over HTTP/1.0, where a failed answer can look "
        "complete. In nginx, set proxy_http_version 1.1."
    )
