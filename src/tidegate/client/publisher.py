"""Publish to sessions over HTTP: `SessionPublisher`."""

from __future__ import annotations

import random as random_module
import re
import time
from typing import TYPE_CHECKING, Any, Self
from urllib.parse import quote

import msgspec

from tidegate.client.http import DEADLINE, Poster, checked_url
from tidegate.client.target import Target

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping
    from types import TracebackType

    import httpx
    import httpx2

    from tidegate.client.state import StateCallback


_CLIENT_ID = re.compile(r"[A-Za-z0-9._:-]{1,128}", re.ASCII)


class SessionInfo(msgspec.Struct, frozen=True, rename="camel"):
    """The result of creating a session.

    Attributes:
        session_id: the session's name.
        epoch: identifies the history; it changes when the history is reset.
        last_event_id: the latest event id; 0 for none.
        attached: the session already existed.
    """

    session_id: str
    epoch: str
    last_event_id: int
    attached: bool = False


class _Published(msgspec.Struct, rename="camel"):
    last_event_id: int


class SessionPublisher:
    """Creates sessions and publishes to them. An async context manager.

    A call is retried only if that cannot publish twice: the connection was never established, or
    the server returned 429 or 503 with ``Retry-After``. After a `ClientError` or cancellation, the
    events may have been published. Tasks may share a publisher, but only sequentially awaited calls
    are ordered.

    Args:
        base_url: the server's base URL, including any mount path.
        token: sent as ``Authorization: Bearer``.
        client_id: the events' ``originator_client_id``; 1 to 128 characters from
            ``A-Z a-z 0-9 . _ : -``.
        headers: extra request headers.
        client: an httpx or httpx2 client to reuse; the caller closes it.
        retries: if false, every failure raises immediately.
        on_state: called with a `StreamState` before each retry delay.
        random: returns a number in [0, 1), for jitter.
        now: returns the Unix time in seconds.

    Raises:
        ValueError: the URL, token or client id is invalid.
    """

    def __init__(
        self,
        base_url: str,
        *,
        token: str | None = None,
        client_id: str | None = None,
        headers: Mapping[str, str] | None = None,
        client: httpx.AsyncClient | httpx2.AsyncClient | None = None,
        retries: bool = True,
        on_state: StateCallback | None = None,
        random: Callable[[], float] = random_module.random,
        now: Callable[[], float] = time.time,
    ) -> None:
        Target.read(checked_url(base_url))
        self._base = base_url.rstrip("/")
        own = {}
        if client_id is not None:
            if _CLIENT_ID.fullmatch(client_id) is None:
                raise ValueError("a client id must be 1 to 128 characters from A-Z a-z 0-9 . _ : -")
            own["Tidegate-Client-Id"] = client_id
        self._poster = Poster(
            token=token,
            headers=headers,
            own=own,
            client=client,
            retries=retries,
            on_state=on_state,
            random=random,
            now=now,
        )

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self.aclose()

    async def aclose(self) -> None:
        """Close the HTTP client, unless the caller supplied it. Idempotent."""
        await self._poster.aclose()

    async def create(
        self, session_id: str | None = None, *, deadline: float = DEADLINE
    ) -> SessionInfo:
        """Create a session unless it exists, within `deadline` seconds.

        Without `session_id`, the server generates one.

        Raises:
            PublishRefused: the server rejected the request.
            ClientError: connection error, timeout or an invalid response.
        """
        body = {} if session_id is None else {"sessionId": session_id}
        return await self._poster.post(f"{self._base}/session", body, SessionInfo, deadline)

    async def publish(
        self,
        session_id: str,
        events: Iterable[Mapping[str, Any]],
        *,
        deadline: float = DEADLINE,
    ) -> int | None:
        """Publish events in order, within `deadline` seconds.

        Each event is a mapping with ``type`` and optional ``data`` and ``meta``. All are validated
        first. After every 64, other publishers' events or the session's deletion can intervene.

        Returns:
            The last event's id. An empty batch sends no request and returns ``None``.

        Raises:
            TypeError: an event is not JSON-serializable.
            PublishRefused: the server rejected the request; nothing was published.
            ClientError: connection error, timeout or 5xx; the events may have been published.
        """
        batch = [dict(event) for event in events]
        if not batch:
            return None
        url = f"{self._base}/session/{quote(session_id, safe='')}/events"
        return (await self._poster.post(url, batch, _Published, deadline)).last_event_id
