"""When a publish is tried again, and after how long. Pure."""

from __future__ import annotations

import asyncio
import itertools
import random
import time
import uuid
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final, Self, cast

from tidegate.cli.causes import not_let_in, why_away
from tidegate.cli.console import CommandFailed
from tidegate.cli.names import ChannelTarget, SessionTarget
from tidegate.cli.waits import publisher_waits, say_wait
from tidegate.client import Publisher, SessionPublisher
from tidegate.client.http import httpx, problem_of, read_body, timeouts, unusable
from tidegate.client.refusal import refusal
from tidegate.client.target import bearer, gateway_url
from tidegate.errors import ClientError, ItemRefused, PublishRefused

if TYPE_CHECKING:
    from types import TracebackType

    from tidegate.cli.names import Target
    from tidegate.client import Published

__all__ = [
    "Away",
    "ChannelDoor",
    "Door",
    "Refused",
    "Send",
    "SessionDoor",
    "door_to",
    "retry_delay",
]

_FIRST_DELAY = 0.25
_LONGEST_DELAY = 5.0

_CHANNEL_RETRY_STATUSES: Final = {408, 429, 502, 503, 504}
_ABOUT_EVENTS: Final = {400, 413, 422}
_FIELDS: Final = {"idempotencyKey": "idempotency_key"}

# What is said of one event among others that were taken.
_ITEM_NOT_NOW: Final = {"broker_unavailable", "rate_limited"}
_ITEM_ABOUT_EVENT: Final = {"broker_error"}

_NOT_FOUND: Final = "session_not_found"
_SESSION_RETRY_STATUSES: Final = {408, 429, 503}


class Away(Exception):
    """The server cannot be reached, or not now; another try may succeed.

    Attributes:
        retry_after: seconds that the server asked to wait, or ``None``.
    """

    def __init__(self, problem: str, retry_after: float | None = None) -> None:
        super().__init__(problem)
        self.retry_after = retry_after


class Refused(Exception):
    """The server said no in a way that another try would not change.

    Attributes:
        about_events: it was the events that it did not like; others it might take.
    """

    def __init__(self, problem: str, *, about_events: bool = False) -> None:
        super().__init__(problem)
        self.about_events = about_events


Send = Callable[[list[dict[str, Any]]], Awaitable[int | str]]
"""Publishes events and returns the last one's id; raises ``Away`` or ``Refused``."""


class Door(ABC):
    """The way into a session or a channel: an async context manager."""

    _url: str

    @abstractmethod
    async def __aenter__(self) -> Self:
        """Make ready; nothing is asked of the server."""

    @abstractmethod
    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Close the connections."""

    @abstractmethod
    async def publish(self, events: list[dict[str, Any]]) -> int | str:
        """Publish at least one event, in order; return the last one's id.

        Raises:
            Away: the server cannot do it now, or nobody knows whether it did.
            Refused: it will not.
        """

    @abstractmethod
    def receipt(self) -> dict[str, Any]:
        """Return what the server said of the last event that was published, for programs."""

    async def attach(
        self,
        patience: float = 0.0,
        *,
        clock: Callable[[], float] = time.monotonic,
        rng: Callable[[], float] = random.random,
    ) -> None:
        """Find that the server is there and has such a channel.

        Args:
            patience: seconds in which to try again while the server is away.
            clock: a monotonic time in seconds.
            rng: uniform in [0, 1), for the spread of the delays.

        Raises:
            Away: the server cannot do it now, and the patience is over.
            Refused: it will not.
        """
        end = clock() + patience
        for attempt in itertools.count(1):
            problem = await self._ask()
            if problem is None:
                return
            left = end - clock()
            if isinstance(problem, Refused) or left <= 0:
                raise problem
            delay = min(left, retry_delay(attempt, None, rng))
            say_wait(attempt, delay, patience, str(problem))
            await asyncio.sleep(delay)

    @abstractmethod
    async def _ask(self) -> Away | Refused | None:
        """Try once to reach the target. Return the error, if any."""

    def _away(self, cause: object, problem: str) -> Away:
        known = why_away(problem_of(cause), self._url) if isinstance(cause, Exception) else None
        return Away(known or problem)


def retry_delay(attempt: int, retry_after: float | None, rng: Callable[[], float]) -> float:
    """Return the seconds to wait after the ``attempt``-th failure in a row, from 1.

    Doubled from 0.25 s to 5 s, of which a random part of up to one half is taken off, so that
    many publishers do not come back at the same moment. What the server asked for is the least.
    """
    longest = min(_LONGEST_DELAY, _FIRST_DELAY * 2.0 ** min(attempt - 1, 16))
    delay = longest * (1.0 - rng() / 2.0)
    return max(delay, retry_after) if retry_after is not None else delay


class ChannelDoor(Door):
    """The way into one channel; an async context manager.

    An event that has no idempotency key is given one, in the dict itself: the same dict published
    again, alone or among others, is the same event, and the channel has it once.

    Args:
        url: the server's base URL.
        channel: the channel's name.
        token: the server's token, if it wants one.
        retries: repeat a publish within ``deadline``; it publishes once all the same.
        deadline: seconds in which one publish has come to its end.
        new_key: makes an idempotency key.

    Raises:
        CommandFailed: the URL or the token is none.
    """

    def __init__(
        self,
        url: str,
        channel: str,
        *,
        token: str | None = None,
        retries: bool = False,
        deadline: float = 15.0,
        new_key: Callable[[], str] = lambda: uuid.uuid4().hex,
    ) -> None:
        self._url = url
        self._channel = channel
        self._token = token
        self._deadline = deadline
        self._new_key = new_key
        self._last: Published | None = None
        self._client = httpx.AsyncClient()
        try:
            self._headers = bearer(token)
            self._publisher = Publisher(
                url,
                token=token,
                client=self._client,
                deadline=deadline,
                retries=retries,
                on_state=publisher_waits(url, deadline),
            )
        except ValueError as error:
            raise CommandFailed(str(error), 2) from None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self._publisher.aclose()
        await self._client.aclose()

    async def publish(self, events: list[dict[str, Any]]) -> str:
        """Publish at least one event; return the last one's position.

        Raises:
            Away: the server cannot do it now, or nobody knows whether it did. The same events,
                the same dicts, may be published again.
            Refused: it will not.
        """
        for event in events:
            event.setdefault("idempotencyKey", self._new_key())
        items = [
            {"channel": self._channel}
            | {_FIELDS.get(name, name): value for name, value in event.items()}
            for event in events
        ]
        try:
            results = await self._publisher.publish_many(items)
        except PublishRefused as refused:
            raise self._meaning(refused) from None
        except ClientError as error:
            raise self._away(error.__cause__, str(error)) from None
        for result in results:
            if isinstance(result, ItemRefused):
                if result.code in _ITEM_NOT_NOW:
                    raise Away(str(result))
                raise Refused(str(result), about_events=result.code in _ITEM_ABOUT_EVENT)
            self._last = result
        return "" if self._last is None else self._last.id

    def receipt(self) -> dict[str, Any]:
        """Return what the server said of the last event, as it does."""
        last = self._last
        if last is None:
            return {}
        suppressed = {"suppressed": True} if last.suppressed else {}
        return {
            "channel": last.channel,
            "id": last.id,
            "epoch": last.epoch,
            "duplicate": last.duplicate,
            **suppressed,
        }

    async def _ask(self) -> Away | Refused | None:
        """Ask for the channel; return what stands in the way of publishing, if anything does."""
        url = gateway_url(self._url, "channels", self._channel)
        headers = {**self._headers, "Accept": "application/json", "Accept-Encoding": "identity"}
        try:
            async with self._client.stream(
                "GET",
                url,
                headers=headers,
                timeout=timeouts(self._deadline),
            ) as response:
                body = await read_body(response)
        except httpx.RequestError as error:
            final = unusable(error)
            return self._away(error, problem_of(error)) if final is None else Refused(str(final))
        # 403: whoever may publish need not be allowed to look.
        if response.is_success or response.status_code == 403:
            return None
        said = PublishRefused(response.status_code, *refusal(response.reason_phrase, body))
        return self._meaning(said)

    def _meaning(self, refused: PublishRefused) -> Away | Refused:
        """Tell a server that cannot now from one that will not."""
        if refused.status in _CHANNEL_RETRY_STATUSES:
            return Away(str(refused))
        if refused.status == 401:
            return Refused(not_let_in(self._token, refused.message))
        return Refused(str(refused), about_events=refused.status in _ABOUT_EVENTS)


class SessionDoor(Door):
    """The way into one session; an async context manager.

    Publishing makes the session if there is none, so that a restart of the server, whose sessions
    live in its memory, does not stop a publisher.

    Args:
        url: the server's base URL.
        session_id: the session.
        token: the server's token, if it wants one.
        client_id: who publishes: ``originatorClientId`` of the events.
        create: make the session if there is none.
        retries: repeat a publish, within ``deadline``, where that cannot publish twice.
        deadline: seconds in which one publish has come to its end.

    Raises:
        CommandFailed: the URL or the token is none.
    """

    def __init__(
        self,
        url: str,
        session_id: str,
        *,
        token: str | None = None,
        client_id: str | None = None,
        create: bool = True,
        retries: bool = False,
        deadline: float = 15.0,
    ) -> None:
        try:
            self._publisher = SessionPublisher(
                url,
                token=token,
                client_id=client_id,
                retries=retries,
                on_state=publisher_waits(url, deadline),
            )
        except ValueError as error:
            raise CommandFailed(str(error), 2) from None
        self._url = url
        self._token = token
        self._session_id = session_id
        self._create = create
        self._deadline = deadline
        self._last = 0

    async def __aenter__(self) -> Self:
        await self._publisher.__aenter__()
        return self

    async def __aexit__(
        self,
        exc_type: type[BaseException] | None,
        exc: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self._publisher.__aexit__(exc_type, exc, traceback)

    async def publish(self, events: list[dict[str, Any]]) -> int:
        """Publish at least one event, all or none; return the last one's id.

        Raises:
            Away: the server cannot do it now, or nobody knows whether it did: trying again may
                publish twice.
            Refused: it will not; nothing was published.
        """
        try:
            return await self._publish(events)
        except PublishRefused as refused:
            if refused.code != _NOT_FOUND:
                raise self._meaning(refused) from None
            if not self._create:
                raise Refused(str(refused)) from None
        await self.attach()
        try:
            return await self._publish(events)
        except PublishRefused as refused:
            raise self._meaning(refused) from None

    def receipt(self) -> dict[str, Any]:
        """Return what the server said of the last publish."""
        return {"lastEventId": self._last}

    async def _ask(self) -> Away | Refused | None:
        """Create the session unless it exists."""
        try:
            await self._publisher.create(self._session_id, deadline=self._deadline)
        except PublishRefused as refused:
            return self._meaning(refused)
        except ClientError as error:
            return self._away(error.__cause__, str(error))
        return None

    async def _publish(self, events: list[dict[str, Any]]) -> int:
        try:
            last = await self._publisher.publish(self._session_id, events, deadline=self._deadline)
        except ClientError as error:
            raise self._away(error.__cause__, str(error)) from None
        self._last = cast("int", last)  # None is for no events at all
        return self._last

    def _meaning(self, refused: PublishRefused) -> Away | Refused:
        """Tell a server that cannot now from one that will not."""
        if refused.status in _SESSION_RETRY_STATUSES or refused.code == _NOT_FOUND:
            return Away(str(refused))
        if refused.status == 401:
            return Refused(not_let_in(self._token, refused.message))
        return Refused(str(refused), about_events=refused.status in _ABOUT_EVENTS)


def door_to(
    target: Target,
    url: str,
    *,
    token: str | None = None,
    client_id: str | None = None,
    create: bool = True,
    retries: bool = False,
    deadline: float = 15.0,
) -> Door:
    """Return the way into a session or a channel.

    Args:
        target: what the command line names.
        url: the server's base URL.
        token: the server's token, if it wants one.
        client_id: who publishes; events of a session bear it.
        create: make the session if there is none. A channel is there when it is used.
        retries: repeat a publish, within ``deadline``, where that cannot publish twice.
        deadline: seconds in which one publish has come to its end.

    Raises:
        CommandFailed: the URL or the token is none.
    """
    match target:
        case ChannelTarget(channel):
            return ChannelDoor(url, channel, token=token, retries=retries, deadline=deadline)
        case SessionTarget(session_id):
            return SessionDoor(
                url,
                session_id,
                token=token,
                client_id=client_id,
                create=create,
                retries=retries,
                deadline=deadline,
            )
