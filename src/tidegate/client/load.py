"""Load a session's state: what a client does after ``state_resync_required``."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from tidegate.client.cursor import Cursor
from tidegate.client.http import LOAD_TIMEOUT, Question, checked_url, fetch, fetch_sync, problem_of
from tidegate.client.target import Target, checked_channel, gateway_url
from tidegate.errors import LoadFailed

if TYPE_CHECKING:
    from collections.abc import Mapping

    import httpx

__all__ = [
    "Loaded",
    "LoadedChannel",
    "load_channel",
    "load_channel_sync",
    "load_session",
    "load_session_sync",
]


_ABSENT: Final = "snapshot_not_found"


@dataclass(frozen=True, slots=True)
class Loaded:
    """A session's state and the place in its stream that it belongs to.

    Attributes:
        state: the state; ``None`` if there is no snapshot.
        last_event_id: the last event that is in the state, 0 for none; or a cursor's text.
        epoch: the life of the history that the number belongs to.
        complete: whether the state and the events after ``last_event_id`` are all there is; if not,
            events between them are gone for good and loading again would not bring them back.
    """

    state: Any
    last_event_id: int | str = 0
    epoch: str | None = None
    complete: bool = True

    @classmethod
    def read(cls, answer: Loaded | Mapping[str, Any]) -> Loaded:
        """Read what the ``/load`` route answers, ``{"state", "lastEventId", "epoch", "complete"}``.

        Raises:
            LoadFailed: it is not that.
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
                f"what was loaded is no session's state: {problem_of(error)}"
            ) from None
        return loaded


async def load_session(
    url: str,
    *,
    token: str | None = None,
    headers: Mapping[str, str] | None = None,
    client: httpx.AsyncClient | None = None,
    timeout: float = LOAD_TIMEOUT,  # noqa: ASYNC109 - between two bytes, not of the whole call
) -> Loaded:
    """Ask the server for a session's state, with ``POST …/session/ID/load``.

    Args:
        url: ``http://HOST/session/ID``, or the URL of one of its routes.
        token: sent as ``Authorization: Bearer``.
        headers: more headers.
        client: whose connections to use; it is not closed.
        timeout: seconds in which something of the answer has to arrive.

    Raises:
        LoadFailed: the server says no, or what it says is no state: again would not help.
        ClientError: it could not be reached, or answered 5xx, 408 or 429: again may help.
        ValueError: ``url`` names no session.
    """
    question = _session_request(url, token, headers)
    return Loaded.read(await fetch(question, client, timeout))


def load_session_sync(
    url: str,
    *,
    token: str | None = None,
    headers: Mapping[str, str] | None = None,
    client: httpx.Client | None = None,
    timeout: float = LOAD_TIMEOUT,
) -> Loaded:
    """Do as `load_session` does, without an event loop."""
    return Loaded.read(fetch_sync(_session_request(url, token, headers), client, timeout))


def _session_request(url: str, token: str | None, headers: Mapping[str, str] | None) -> Question:
    where = Target.read(checked_url(url)).load
    if where is None:
        raise ValueError("a state is loaded from a URL of the form …/session/ID")
    return Question("POST", where, token, headers)


@dataclass(frozen=True, slots=True)
class LoadedChannel:
    """A channel's state and the place that it belongs to.

    Attributes:
        state: the state.
        position: the last event that is in it; ``""`` for none.
        epoch: the life of the channel's history that the position belongs to.
        cursor: opens a stream of the channel at that place; ``None``: nothing is stored, and the
            rest means nothing.
    """

    state: Any = None
    position: str = ""
    epoch: str = ""
    cursor: str | None = None

    @classmethod
    def read(cls, answer: LoadedChannel | Mapping[str, Any] | None) -> LoadedChannel:
        """Read what the snapshot route answers, ``{"state", "position", "epoch", "cursor"}``.

        Args:
            answer: that; ``None``, or one without a cursor, says that nothing is stored.

        Raises:
            LoadFailed: it is not that.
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
                    "what was loaded is no channel's state: it takes state, position, epoch and "
                    "cursor, the latter three as the server wrote them"
                )


async def load_channel(
    url: str,
    channel: str,
    *,
    token: str | None = None,
    headers: Mapping[str, str] | None = None,
    client: httpx.AsyncClient | None = None,
    timeout: float = LOAD_TIMEOUT,  # noqa: ASYNC109 - between two bytes, not of the whole call
) -> LoadedChannel:
    """Ask the server for a channel's snapshot, with ``GET …/v1/channels/{channel}/snapshot``.

    Args:
        url: the server's base URL, with the path that a gateway is mounted below, or that of its
            stream.
        channel: the channel's name.
        token: sent as ``Authorization: Bearer``.
        headers: more headers.
        client: whose connections to use; it is not closed.
        timeout: seconds in which something of the answer has to arrive.

    Raises:
        InvalidChannelName: ``channel`` is no name; a ``ValueError``.
        LoadFailed: the server says no, or what it says is no state: again would not help.
        ClientError: it could not be reached, or answered 5xx, 408 or 429: again may help.
    """
    question = _snapshot_request(url, channel, token, headers)
    return LoadedChannel.read(await fetch(question, client, timeout))


def load_channel_sync(
    url: str,
    channel: str,
    *,
    token: str | None = None,
    headers: Mapping[str, str] | None = None,
    client: httpx.Client | None = None,
    timeout: float = LOAD_TIMEOUT,
) -> LoadedChannel:
    """Do as `load_channel` does, without an event loop."""
    question = _snapshot_request(url, channel, token, headers)
    return LoadedChannel.read(fetch_sync(question, client, timeout))


def _snapshot_request(
    url: str, channel: str, token: str | None, headers: Mapping[str, str] | None
) -> Question:
    where = gateway_url(checked_url(url), "channels", checked_channel(channel), "snapshot")
    return Question("GET", where, token, headers, absent=_ABSENT)
