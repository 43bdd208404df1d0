"""HTTP helpers on top of httpx: bounded reads, state requests and POST with retries.

A caller's client may come from httpx2, which has the same API but its own classes. So headers and
exceptions use the classes of `find_library`. Internal annotations name httpx for both libraries.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import random as random_module
import sys
import time
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

import msgspec

from tidegate._internal.serialization import dump_json
from tidegate.client.reconnect import Verdict, choose_publish_delay, classify_response, retry_after
from tidegate.client.refusal import escape_text, refusal
from tidegate.client.state import StreamState, report
from tidegate.client.target import bearer, merge_headers, redact_url
from tidegate.errors import ClientError, LoadFailed, MissingExtra, PublishRefused, StreamUnavailable

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    import httpx2

    from tidegate.client.core import StreamCore
    from tidegate.client.state import StateCallback

try:
    import httpx
except ModuleNotFoundError as error:
    if error.name != "httpx":
        raise
    raise MissingExtra("httpx", "client") from error

__all__ = [
    "CONNECT_TIMEOUT",
    "DEADLINE",
    "LOAD_TIMEOUT",
    "MAX_BODY",
    "MAX_RESPONSE",
    "Poster",
    "StateRequest",
    "checked_async_client",
    "checked_sync_client",
    "checked_url",
    "describe_error",
    "failed",
    "fetch",
    "fetch_sync",
    "find_library",
    "httpx",
    "never_sent",
    "parse_refusal",
    "permanent_error",
    "read_body",
    "read_body_sync",
    "send_sync",
    "timeouts",
    "unexpected_encoding",
]

CONNECT_TIMEOUT: Final = 10.0
"""Connect, pool and write timeout, in seconds."""

MAX_BODY: Final = 64 * 1024
"""Maximum bytes read from an error or other small response."""

LOAD_TIMEOUT: Final = 30.0
"""Read timeout for loading a state, in seconds."""

MAX_STATE: Final = 64 * 1024 * 1024
"""Maximum response size, in bytes."""


DEADLINE: Final = 30.0
"""Default time limit for a publish, in seconds, including retries."""

KEEPALIVE: Final = 2.0
"""Idle connection lifetime, in seconds.

Servers close idle connections after 5 s. A request that races with that close fails with an unknown
outcome, so the client closes first.
"""

MAX_RESPONSE: Final = 1024 * 1024
"""Maximum response size, in bytes."""

ATTEMPT_TIMEOUT: Final = 10.0
"""Read timeout for one attempt of an idempotent request, in seconds."""


class _Timeouts(NamedTuple):
    """A request's timeouts in seconds, as the tuple that both libraries accept."""

    connect: float
    read: float
    write: float
    pool: float


def find_library(value: object) -> Any:
    """Return the module of a client or an exception: httpx2 if it is from there, or else httpx."""
    for base in type(value).__mro__:
        if base.__module__.partition(".")[0] == "httpx2":
            return sys.modules["httpx2"]
    return httpx


def checked_async_client(
    client: httpx.AsyncClient | httpx2.AsyncClient | None,
) -> httpx.AsyncClient | None:
    """Return the client of an asynchronous call, or raise `TypeError` for a blocking client."""
    if isinstance(client, find_library(client).Client):
        raise TypeError(
            f"client is a {type(client).__name__}, which blocks, but this call is asynchronous. "
            "Pass an AsyncClient of httpx or httpx2."
        )
    return cast("httpx.AsyncClient | None", client)


def checked_sync_client(client: httpx.Client | httpx2.Client | None) -> httpx.Client | None:
    """Return the client of a blocking call, or raise `TypeError` for an asynchronous client."""
    if isinstance(client, find_library(client).AsyncClient):
        raise TypeError(
            f"client is an {type(client).__name__}, which needs an event loop, but this call "
            "blocks. Pass a Client of httpx or httpx2."
        )
    return cast("httpx.Client | None", client)


def checked_url(url: str) -> str:
    """Return `url` if httpx can parse it; otherwise raise `ValueError`."""
    if isinstance(url, str):  # Target.read reports other types
        try:
            httpx.URL(url)
        except httpx.InvalidURL as error:
            raise ValueError(f"not a URL: {error}") from None
    return url


def timeouts(read: float) -> _Timeouts:
    """Build request timeouts. Raises `ValueError` unless `read`, in seconds, is positive."""
    if not read > 0:
        raise ValueError(f"a timeout must be more than 0 s, not {read}")
    return _Timeouts(
        connect=CONNECT_TIMEOUT, read=read, write=CONNECT_TIMEOUT, pool=CONNECT_TIMEOUT
    )


def permanent_error(error: httpx.RequestError) -> ClientError | None:
    """Return the exception to raise for a permanent error, or ``None`` if a retry may help."""
    library = find_library(error)
    if isinstance(error, library.TooManyRedirects):
        return ClientError("too many redirects; check the URL and any proxy for a redirect loop")
    if isinstance(error, library.UnsupportedProtocol):
        return ClientError("the server redirected to a URL that is not http or https")
    if isinstance(error, library.LocalProtocolError):
        # The original message may quote a header that contains a secret.
        return ClientError("a request header has characters that HTTP does not allow")
    return None


def failed(core: StreamCore, error: httpx.RequestError) -> None:
    """Report a failed request to the stream.

    Raises:
        ClientError: the error is permanent, or no attempts remain.
    """
    final = permanent_error(error)
    if final is not None:
        core.give_up()
        raise final from error
    try:
        core.failed(describe_error(error))
    except StreamUnavailable as unavailable:
        raise unavailable from error


def never_sent(error: httpx.RequestError) -> bool:
    """Return whether `error` proves that the request never reached the server."""
    library = find_library(error)
    return isinstance(error, library.ConnectError | library.ConnectTimeout | library.PoolTimeout)


def describe_error(error: Exception) -> str:
    """Format an exception as a short, escaped message."""
    text = escape_text(str(error))  # may quote the server's response
    return f"{type(error).__name__}: {text}" if text else type(error).__name__


def unexpected_encoding(response: httpx.Response) -> str | None:
    """Return the escaped content encoding, if the server ignored ``Accept-Encoding: identity``.

    Such a body is never decoded, because it could be a decompression bomb.
    """
    encoding = response.headers.get("content-encoding", "").strip().lower()
    return None if encoding in {"", "identity"} else escape_text(encoding)


def send_sync(client: httpx.Client, request: httpx.Request, **options: Any) -> httpx.Response:
    """Send a blocking, streaming request. The caller must close the response.

    Raises:
        httpx.RequestError: the request failed. This includes malformed host names such as ``a..b``,
            to match the async client.
    """
    try:
        return client.send(request, stream=True, **options)
    except UnicodeError as error:
        raise find_library(client).ConnectError(str(error), request=request) from error


async def read_body(response: httpx.Response, limit: int = MAX_BODY) -> bytes:
    """Read up to `limit` bytes of the undecoded body. May raise `httpx.RequestError`."""
    body = bytearray()
    async for chunk in response.aiter_raw():
        body += chunk
        if len(body) >= limit:
            break
    return bytes(body[:limit])


def read_body_sync(response: httpx.Response, limit: int = MAX_BODY) -> bytes:
    """Blocking version of `read_body`."""
    body = bytearray()
    for chunk in response.iter_raw():
        body += chunk
        if len(body) >= limit:
            break
    return bytes(body[:limit])


class StateRequest:
    """A request for a session's or channel's state.

    `absent` is the error code of a 404 that means "no state stored" and is not a failure. An
    invalid token raises `TypeError` or `ValueError`.
    """

    def __init__(
        self,
        method: str,
        url: str,
        token: str | None,
        headers: Mapping[str, str] | None,
        *,
        absent: str | None = None,
    ) -> None:
        own = {"Accept": "application/json", "Accept-Encoding": "identity", **bearer(token)}
        self.method = method
        self.url = url
        self.headers = merge_headers(headers or {}, own)
        self.absent = absent


async def fetch(
    query: StateRequest,
    client: httpx.AsyncClient | httpx2.AsyncClient | None,
    timeout: float,  # noqa: ASYNC109 - a read timeout, not a deadline
) -> Any:
    """Send the request and return its JSON, or ``None`` if no state is stored.

    Raises:
        LoadFailed: the request was rejected or the response is invalid; do not retry.
        ClientError: connection error, 5xx, 408 or 429; a retry may succeed.
    """
    given = checked_async_client(client)
    async with contextlib.nullcontext(given) if given else httpx.AsyncClient() as http:
        try:
            async with http.stream(
                query.method, query.url, headers=query.headers, timeout=timeouts(timeout)
            ) as response:
                body = await read_body(response, _limit(response))
        except find_library(http).RequestError as error:
            raise _load_error(query, error) from error
    return _parse_state(query, response, body)


def fetch_sync(
    query: StateRequest, client: httpx.Client | httpx2.Client | None, timeout: float
) -> Any:
    """Blocking version of `fetch`."""
    given = checked_sync_client(client)
    with contextlib.nullcontext(given) if given else httpx.Client() as http:
        request = http.build_request(
            query.method, query.url, headers=query.headers, timeout=timeouts(timeout)
        )
        try:
            with contextlib.closing(send_sync(http, request)) as response:
                body = read_body_sync(response, _limit(response))
        except find_library(http).RequestError as error:
            raise _load_error(query, error) from error
    return _parse_state(query, response, body)


def _load_error(query: StateRequest, error: httpx.RequestError) -> ClientError:
    final = permanent_error(error)
    if final is not None:
        return LoadFailed(str(final))
    where = redact_url(query.url)
    return ClientError(f"no state could be loaded from {where}: {describe_error(error)}")


def _limit(response: httpx.Response) -> int:
    """Return the read limit, with one extra byte to detect an oversized state."""
    return MAX_STATE + 1 if response.status_code == 200 else MAX_BODY


def _parse_state(query: StateRequest, response: httpx.Response, body: bytes) -> Any:
    status = response.status_code
    where = redact_url(query.url)
    if status == 200:
        if len(body) > MAX_STATE:
            raise LoadFailed(f"the response from {where} exceeds the limit of {MAX_STATE} bytes")
        encoding = unexpected_encoding(response)
        if encoding is not None:
            raise LoadFailed(f"{where} responded with the unrequested content encoding {encoding}")
        try:
            return msgspec.json.decode(body)
        except msgspec.MsgspecError, ValueError, RecursionError:
            raise LoadFailed(f"{where} did not respond with JSON") from None
    code, message = refusal(response.reason_phrase, body)
    if status == 404 and code is not None and code == query.absent:
        return None
    text = f"{where} returned {status}{f' ({code})' if code else ''}: {message}"
    if classify_response(status, "", can_refresh=False) is Verdict.RETRY:
        raise ClientError(text)
    raise LoadFailed(text)


class Poster:
    """Sends a publisher's POST requests and retries them when safe. Tasks may share it.

    See `SessionPublisher` for the arguments. Headers in `own` override those in `headers`.
    """

    def __init__(
        self,
        *,
        token: str | None = None,
        headers: Mapping[str, str] | None = None,
        own: Mapping[str, str] | None = None,
        client: httpx.AsyncClient | httpx2.AsyncClient | None = None,
        retries: bool = True,
        on_state: StateCallback | None = None,
        random: Callable[[], float] = random_module.random,
        now: Callable[[], float] = time.time,
        max_response: int = MAX_RESPONSE,
    ) -> None:
        ours = {
            "Accept": "application/json",
            "Accept-Encoding": "identity",
            "Content-Type": "application/json",
            **bearer(token),
            **(own or {}),
        }
        self._headers = merge_headers(headers or {}, ours)
        given = checked_async_client(client)
        if given is None:
            self._client = httpx.AsyncClient(limits=httpx.Limits(keepalive_expiry=KEEPALIVE))
        else:
            self._client = given
        self._owns_client = client is None
        self._retries = retries
        self._on_state = on_state
        self._random = random
        self._now = now
        self._max_response = max_response

    async def aclose(self) -> None:
        """Close the HTTP client, unless the caller supplied it. Idempotent."""
        if self._owns_client:
            await self._client.aclose()

    async def post[T](
        self,
        url: str,
        body: object,
        expected: type[T],
        deadline: float,
        *,
        idempotent: bool = False,
    ) -> T:
        """POST `body` as JSON and decode the response as `expected`, within `deadline` seconds.

        Unless `idempotent`, a request is retried only if the server certainly did not process it.

        Raises:
            TypeError: the body is not JSON-serializable; nothing was sent.
            PublishRefused: the server rejected the request.
            ClientError: connection error, timeout, 5xx or an invalid response.
        """
        content = dump_json(body)
        clock = asyncio.get_running_loop().time
        end = clock() + deadline
        attempt = 0
        while True:
            cause: Exception | None = None
            try:
                async with (
                    asyncio.timeout_at(end),
                    self._client.stream(
                        "POST",
                        url,
                        content=content,
                        headers=self._headers,
                        timeout=timeouts(
                            min(deadline, ATTEMPT_TIMEOUT) if idempotent else deadline
                        ),
                        follow_redirects=False,  # a redirect could turn the POST into a GET
                    ) as response,
                ):
                    # Read one extra byte to detect an oversized response.
                    limit = self._max_response + 1 if response.is_success else MAX_BODY
                    received = await read_body(response, limit)
            except TimeoutError:
                raise ClientError(
                    f"{redact_url(url)} did not respond within {deadline} s"
                ) from None
            except find_library(self._client).RequestError as error:
                final = permanent_error(error)
                failure: ClientError | PublishRefused = final or ClientError(
                    f"{redact_url(url)} did not respond: {describe_error(error)}"
                )
                again = never_sent(error) or (idempotent and final is None)
                cause = error
                after = 0.0 if again else None
            else:
                if response.is_success:
                    return _read(url, response, received, expected, self._max_response)
                failure, after = self._refused(url, response, received, idempotent=idempotent)
            wait = (
                math.inf
                if after is None or not self._retries
                else choose_publish_delay(attempt, after, end - clock(), self._random)
            )
            if clock() + wait >= end:
                raise failure from cause
            attempt += 1
            why = str(failure) if cause is None else describe_error(cause)
            report(self._on_state, StreamState("waiting", attempt, wait, why))
            await asyncio.sleep(wait)

    def _refused(
        self, url: str, response: httpx.Response, body: bytes, *, idempotent: bool
    ) -> tuple[ClientError | PublishRefused, float | None]:
        """Return the error for a non-2xx response, and the retry delay (``None``: do not retry)."""
        status = response.status_code
        refused = parse_refusal(response, body, self._now())
        after = refused.retry_after
        if after is None and idempotent and refused.temporary:
            after = 0.0
        if status >= 500 and status != 503:  # possibly from a proxy, so the outcome is unknown
            return ClientError(f"{redact_url(url)} returned {status}: {refused.message}"), after
        return refused, after


def parse_refusal(response: httpx.Response, body: bytes, now: float) -> PublishRefused:
    """Build the error for a non-2xx response that arrived at Unix time `now`."""
    refused = PublishRefused(response.status_code, *refusal(response.reason_phrase, body))
    if refused.status in {429, 503}:
        refused.retry_after = retry_after(response.headers.get("retry-after"), now)
    return refused


def _read[T](url: str, response: httpx.Response, body: bytes, expected: type[T], limit: int) -> T:
    encoding = unexpected_encoding(response)
    if len(body) > limit:
        problem = f"the body exceeds the limit of {limit} bytes"
    elif encoding is not None:
        problem = f"unrequested content encoding {encoding}"
    else:
        try:
            return msgspec.json.decode(body, type=expected)
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            problem = escape_text(str(error))
    raise ClientError(f"{redact_url(url)} sent an invalid response: {problem}")
