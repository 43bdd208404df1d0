"""Django's response for a pushed stream, whose ``content`` middleware may use.

Without ``WSGI_PUSH``, middleware gets a poll, and sees every event in its ``content``. Some only
measures that body, and can do without. Other middleware filters, signs or stores it, and would miss
the later events of a stream. So ``content`` is a poll's body, and the response stays a stream only
if nothing but that body's length was used.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from django.http import HttpResponse, StreamingHttpResponse

if TYPE_CHECKING:
    from collections.abc import Iterator

    from tidegate.live.wsgi.push.body import PushBody


class PushResponse(StreamingHttpResponse):  # type: ignore[misc]
    """Becomes a poll if middleware examines or assigns ``content``, or describes it in a header."""

    def __init__(self, body: PushBody, headers: dict[str, str]) -> None:
        super().__init__(body, headers=headers)
        self._body = body
        self._polled: _WatchedBytes | None = None  # set by the first read of `content`
        self._assigned: bytes | None = None

    @property
    def content(self) -> bytes:
        """The body that the response has as a poll."""
        if self._assigned is not None:
            return self._assigned
        if self._polled is None:
            self._polled = _WatchedBytes(self._body.read_poll())
        return self._polled

    @content.setter
    def content(self, value: object) -> None:
        self._body.close()
        self._assigned = HttpResponse(value, charset=self.charset).content
        self.streaming_content = [self._assigned]
        self["Content-Length"] = len(self._assigned)

    def __iter__(self) -> Iterator[bytes]:
        if self._polled is not None:
            is_described = self.has_header("Content-Length") or self.has_header("ETag")
            if is_described or self._polled.was_examined:
                self._body.require_poll()
        return iter(self.streaming_content)


class _WatchedBytes(bytes):
    """Notes any use but ``len``."""

    was_examined = False

    def __getattribute__(self, name: str) -> Any:
        if name not in ("was_examined", "__class__"):
            self.was_examined = True
        return super().__getattribute__(name)

    def __contains__(self, part: Any) -> bool:
        self.was_examined = True
        return super().__contains__(part)

    def __getitem__(self, index: Any) -> Any:
        self.was_examined = True
        return super().__getitem__(index)

    def __repr__(self) -> str:
        self.was_examined = True
        return super().__repr__()

    __str__ = __repr__

    def __buffer__(self, flags: int) -> memoryview:
        return memoryview(self[:])

    def __reduce__(self) -> tuple[type[bytes], tuple[bytes]]:
        return bytes, (self[:],)  # a cache must not store this class
