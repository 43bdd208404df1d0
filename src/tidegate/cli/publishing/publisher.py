"""A common interface for commands that publish to a session or a channel."""

from __future__ import annotations

import asyncio
import itertools
import random
import time
import uuid
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final, Self, cast

from tidegate._internal.clock import monotonic
from tidegate.cli.causes import explain_unauthorized, explain_unreachable
from tidegate.cli.console import as_usage_error
from tidegate.cli.names import ChannelTarget, SessionTarget
from tidegate.cli.publishing.waits import build_retry_callback, print_retry
from tidegate.client import Publisher, SessionPublisher
from tidegate.client.http import (
    describe_error,
    httpx,
    parse_refusal,
    permanent_error,
    read_body,
    timeouts,
)
from tidegate.client.target import bearer, gateway_url
from tidegate.errors import ClientError, ItemRefused, PublishRefused

if TYPE_CHECKING:
    from types import TracebackType

    from tidegate.cli.names import Target
    from tidegate.client import Published


_FIRST_DELAY = 0.25
_LONGEST_DELAY = 5.0

_INVALID_EVENT_STATUSES: Final = {400, 413, 422}
_FIELDS: Final = {"idempotencyKey": "idempotency_key"}
_NOT_FOUND: Final = "session_not_found"


class RetryableError(Exception):
    """The server is temporarily unavailable. `retry_after` is its requested delay in seconds."""

    def __init__(self, problem: str, retry_after: float | None = None) -> None:
        super().__init__(problem)
        self.retry_after = retry_after


class RejectedError(Exception):
    """The server rejected a request permanently.

    Attributes:
        invalid_events: the events were invalid, so other events may still be accepted.
    """

    def __init__(self, problem: str, *, invalid_events: bool = False) -> None:
        super().__init__(problem)
        self.invalid_events = invalid_events


Send = Callable[[list[dict[str, Any]]], Awaitable[int | str]]
"""The signature of `TargetPublisher.publish`."""


class TargetPublisher(ABC):
    """Async context manager that publishes to one session or channel."""

    _url: str
    _token: str | None

    @abstractmethod
    async def __aenter__(self) -> Self:
        """Prepare the publisher without sending a request."""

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
        """Publish a non-empty batch in order and return the last event's id.

        Raises:
            RetryableError: the server is unavailable, or the outcome is unknown.
            RejectedError: the server rejected the request permanently.
        """

    @abstractmethod
    def receipt(self) -> dict[str, Any]:
        """Return the server's result for the last published event, for ``--json``."""

    async def attach(
        self,
        retry_timeout: float = 0.0,
        *,
        clock: Callable[[], float] = monotonic,
        rng: Callable[[], float] = random.random,
    ) -> None:
        """Wait up to `retry_timeout` seconds for the target, creating a missing session.

        Raises:
            RetryableError: the server is still unavailable.
            RejectedError: the server rejected the request permanently.
        """
        end = clock() + retry_timeout
        for attempt in itertools.count(1):
            problem = await self._probe()
            if problem is None:
                return
            left = end - clock()
            if isinstance(problem, RejectedError) or left <= 0:
                raise problem
            delay = min(left, retry_delay(attempt, problem.retry_after, rng))
            print_retry(attempt, delay, retry_timeout, str(problem))
            await asyncio.sleep(delay)

    @abstractmethod
    async def _probe(self) -> RetryableError | RejectedError | None:
        """Try once to reach the target. Return the error, if any."""

    def _classify(self, error: PublishRefused | ClientError) -> RetryableError | RejectedError:
        """Convert a client's error to one with the command's message."""
        if isinstance(error, ClientError):
            return self._unavailable(error.__cause__, str(error))
        if error.temporary or error.code == _NOT_FOUND:
            return RetryableError(str(error), error.retry_after)
        if error.status == 401:
            return RejectedError(explain_unauthorized(self._token, error.message))
        invalid = error.status in _INVALID_EVENT_STATUSES or error.code == "broker_error"
        return RejectedError(str(error), invalid_events=invalid)

    def _unavailable(self, cause: object, problem: str) -> RetryableError:
        known = (
            explain_unreachable(describe_error(cause), self._url)
            if isinstance(cause, Exception)
            else None
        )
        return RetryableError(known or problem)


def retry_delay(attempt: int, retry_after: float | None, rng: Callable[[], float]) -> float:
    """Return the delay in seconds after `attempt` consecutive failures, at least `retry_after`.

    The delay doubles from 0.25 s to 5 s. Jitter subtracts up to half, so publishers do not all
    retry at once.
    """
    longest = min(_LONGEST_DELAY, _FIRST_DELAY * 2.0 ** min(attempt - 1, 16))
    delay = longest * (1.0 - rng() / 2.0)
    return max(delay, retry_after) if retry_after is not None else delay


class ChannelTargetPublisher(TargetPublisher):
    """Publishes to one channel. See `build_publisher` for the arguments.

    A missing idempotency key is added to the event dict itself, so publishing the same dict again,
    in any batch, creates no duplicate.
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
        with as_usage_error(ValueError):
            self._headers = bearer(token)
            self._publisher = Publisher(
                url,
                token=token,
                client=self._client,
                deadline=deadline,
                retries=retries,
                on_state=build_retry_callback(url, deadline),
            )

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
        """Publish a batch and return the last position. Safe to retry with the same dicts."""
        for event in events:
            event.setdefault("idempotencyKey", self._new_key())
        items = [
            {"channel": self._channel}
            | {_FIELDS.get(name, name): value for name, value in event.items()}
            for event in events
        ]
        try:
            results = await self._publisher.publish_many(items)
        except (PublishRefused, ClientError) as error:
            raise self._classify(error) from None
        for result in results:
            if isinstance(result, ItemRefused):
                raise self._classify(result)
            self._last = result
        return "" if self._last is None else self._last.id

    def receipt(self) -> dict[str, Any]:
        """Return the server's result for the last published event, for ``--json``."""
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

    async def _probe(self) -> RetryableError | RejectedError | None:
        """Look up the channel."""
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
            final = permanent_error(error)
            return (
                self._unavailable(error, describe_error(error))
                if final is None
                else RejectedError(str(final))
            )
        # A 403 is acceptable: a publisher may lack permission to read the channel.
        if response.is_success or response.status_code == 403:
            return None
        return self._classify(parse_refusal(response, body, time.time()))


class SessionTargetPublisher(TargetPublisher):
    """Publishes to one session. See `build_publisher` for the arguments.

    A server restart loses all sessions, so publishing recreates a missing one if `create` is set.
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
        with as_usage_error(ValueError):
            self._publisher = SessionPublisher(
                url,
                token=token,
                client_id=client_id,
                retries=retries,
                on_state=build_retry_callback(url, deadline),
            )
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
        """Publish a non-empty batch in order and return the last id. A retry may duplicate it."""
        try:
            return await self._publish(events)
        except PublishRefused as refused:
            if refused.code != _NOT_FOUND:
                raise self._classify(refused) from None
            if not self._create:
                raise RejectedError(str(refused)) from None
        await self.attach()
        try:
            return await self._publish(events)
        except PublishRefused as refused:
            raise self._classify(refused) from None

    def receipt(self) -> dict[str, Any]:
        """Return the server's result for the last published event, for ``--json``."""
        return {"lastEventId": self._last}

    async def _probe(self) -> RetryableError | RejectedError | None:
        """Create the session unless it exists."""
        try:
            await self._publisher.create(self._session_id, deadline=self._deadline)
        except (PublishRefused, ClientError) as error:
            return self._classify(error)
        return None

    async def _publish(self, events: list[dict[str, Any]]) -> int:
        try:
            last = await self._publisher.publish(self._session_id, events, deadline=self._deadline)
        except ClientError as error:
            raise self._classify(error) from None
        self._last = cast("int", last)  # None only for an empty batch
        return self._last


def build_publisher(
    target: Target,
    url: str,
    *,
    token: str | None = None,
    client_id: str | None = None,
    create: bool = True,
    retries: bool = False,
    deadline: float = 15.0,
) -> TargetPublisher:
    """Create the publisher for a session or channel.

    Args:
        target: the session or channel.
        url: the server's base URL.
        token: the bearer token, if required.
        client_id: the ``originatorClientId`` of session events.
        create: create a missing session. Channels are created on first use.
        retries: retry a publish when that cannot create duplicates.
        deadline: time limit per publish, in seconds, including retries.

    Raises:
        CommandFailed: the URL or token is invalid.
    """
    match target:
        case ChannelTarget(channel):
            return ChannelTargetPublisher(
                url, channel, token=token, retries=retries, deadline=deadline
            )
        case SessionTarget(session_id):
            return SessionTargetPublisher(
                url,
                session_id,
                token=token,
                client_id=client_id,
                create=create,
                retries=retries,
                deadline=deadline,
            )
