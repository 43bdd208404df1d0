"""Loading a session's or channel's state after ``state_resync_required``."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from tidegate.client.cursor import Cursor
from tidegate.client.http import (
    LOAD_TIMEOUT,
    StateRequest,
    checked_url,
    describe_error,
    fetch,
    fetch_sync,
)
from tidegate.client.target import Target, checked_channel, gateway_url
from tidegate.errors import LoadFailed

if TYPE_CHECKING:
    from collections.abc import Mapping

    import httpx
    import httpx2


_ABSENT: Final = "snapshot_not_found"


@dataclass(frozen=True, slots=True)
class Loaded:
    """A session's state and its position in the stream.

    Attributes:
        state: the state; ``None`` if there is no snapshot.
        last_event_id: the last event included in the state (0 for none), or a cursor string.
        epoch: identifies the history; it changes when the history is reset.
        complete: false if some events after `last_event_id` are permanently lost; reloading does
            not recover them.
    """

    state: Any
    last_event_id: int | str = 0
    epoch: str | None = None
    complete: bool = True

    @classmethod
    def read(cls, answer: Loaded | Mapping[str, Any]) -> Loaded:
        """Parse a ``/load`` response: ``{"state", "lastEventId", "epoch", "complete"}``.

        Raises:
            LoadFailed: the response has a different shape.
        """
        if isinstance(answer, Loaded):
            return answer
        try:
            loaded = cls(
                state=answer["state"],
                last_event_id=answer["lastEventId"],
                epoch=answer.get("epoch"),
                complete=answer.get("complete", True) is not False,
            )
            Cursor.given(loaded.last_event_id, loaded.epoch)
        except (TypeError, ValueError, LookupError, AttributeError) as error:
            raise LoadFailed(
                f"the loaded value is not a session state: {describe_error(error)}"
            ) from None
        return loaded


async def load_session(
    url: str,
    *,
    token: str | None = None,
    headers: Mapping[str, str] | None = None,
    client: httpx.AsyncClient | httpx2.AsyncClient | None = None,
    timeout: float = LOAD_TIMEOUT,  # noqa: ASYNC109 - a read timeout, not a deadline
) -> Loaded:
    """Load a session's state with ``POST …/session/ID/load``.

    Args:
        url: ``http://HOST/session/ID``, or the URL of one of its routes.
        token: sent as ``Authorization: Bearer``.
        headers: extra request headers.
        client: an httpx or httpx2 client to reuse; the caller closes it.
        timeout: the read timeout in seconds.

    Raises:
        LoadFailed: the request was rejected or the response is invalid; do not retry.
        ClientError: connection error, 5xx, 408 or 429; a retry may succeed.
        ValueError: `url` is not a session URL.
    """
    request = _session_request(url, token, headers)
    return Loaded.read(await fetch(request, client, timeout))


def load_session_sync(
    url: str,
    *,
    token: str | None = None,
    headers: Mapping[str, str] | None = None,
    client: httpx.Client | httpx2.Client | None = None,
    timeout: float = LOAD_TIMEOUT,
) -> Loaded:
    """Blocking version of `load_session`."""
    return Loaded.read(fetch_sync(_session_request(url, token, headers), client, timeout))


def _session_request(
    url: str, token: str | None, headers: Mapping[str, str] | None
) -> StateRequest:
    where = Target.read(checked_url(url)).load
    if where is None:
        raise ValueError("loading a session requires a URL of the form …/session/ID")
    return StateRequest("POST", where, token, headers)


@dataclass(frozen=True, slots=True)
class LoadedChannel:
    """A channel's state and its position.

    Attributes:
        state: the snapshot.
        position: the last event included in the state; ``""`` for none.
        epoch: identifies the history; it changes when the history is reset.
        cursor: resumes the channel at that position. If ``None``, no snapshot is stored and the
            other fields are meaningless.
    """

    state: Any = None
    position: str = ""
    epoch: str = ""
    cursor: str | None = None

    @classmethod
    def read(cls, answer: LoadedChannel | Mapping[str, Any] | None) -> LoadedChannel:
        """Parse a snapshot response: ``{"state", "position", "epoch", "cursor"}``.

        ``None`` or a null cursor means that no snapshot is stored.

        Raises:
            LoadFailed: the response has a different shape.
        """
        if isinstance(answer, LoadedChannel):
            return answer
        match answer:
            case None | {"cursor": None}:
                return cls()
            case {
                "state": state,
                "position": str(position),
                "epoch": str(epoch),
                "cursor": str(cursor),
            } if Cursor.opaque(cursor) is not None:
                return cls(state, position, epoch, cursor)
            case {"state": None} if "cursor" not in answer:
                return cls()
            case _:
                raise LoadFailed(
                    "the loaded value is not a channel state; it needs state, and the "
                    "position, epoch and cursor exactly as the server sent them"
                )


async def load_channel(
    url: str,
    channel: str,
    *,
    token: str | None = None,
    headers: Mapping[str, str] | None = None,
    client: httpx.AsyncClient | httpx2.AsyncClient | None = None,
    timeout: float = LOAD_TIMEOUT,  # noqa: ASYNC109 - a read timeout, not a deadline
) -> LoadedChannel:
    """Load a channel's snapshot with ``GET …/v1/channels/{channel}/snapshot``.

    Args:
        url: the server's base URL, including any mount path, or its stream URL.
        channel: the channel's name.
        token: sent as ``Authorization: Bearer``.
        headers: extra request headers.
        client: an httpx or httpx2 client to reuse; the caller closes it.
        timeout: the read timeout in seconds.

    Raises:
        InvalidChannelName: the channel name is invalid.
        LoadFailed: the request was rejected or the response is invalid; do not retry.
        ClientError: connection error, 5xx, 408 or 429; a retry may succeed.
    """
    request = _snapshot_request(url, channel, token, headers)
    return LoadedChannel.read(await fetch(request, client, timeout))


def load_channel_sync(
    url: str,
    channel: str,
    *,
    token: str | None = None,
    headers: Mapping[str, str] | None = None,
    client: httpx.Client | httpx2.Client | None = None,
    timeout: float = LOAD_TIMEOUT,
) -> LoadedChannel:
    """Blocking version of `load_channel`."""
    request = _snapshot_request(url, channel, token, headers)
    return LoadedChannel.read(fetch_sync(request, client, timeout))


def _snapshot_request(
    url: str, channel: str, token: str | None, headers: Mapping[str, str] | None
) -> StateRequest:
    where = gateway_url(checked_url(url), "channels", checked_channel(channel), "snapshot")
    return StateRequest("GET", where, token, headers, absent=_ABSENT)
