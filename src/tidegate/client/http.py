"""What the two layers of I/O, and all who make a request, share of httpx."""

from __future__ import annotations

import asyncio
import contextlib
import math
import random as random_module
import time
from typing import TYPE_CHECKING, Any, Final, TypeVar

import msgspec

from tidegate.client.reconnect import Verdict, backoff, judge, retry_after
from tidegate.client.refusal import refusal, shown
from tidegate.client.state import StreamState, report
from tidegate.client.target import bearer, over, shown_url
from tidegate.errors import ClientError, LoadFailed, MissingExtra, PublishRefused, StreamUnavailable
from tidegate.serialization import dump_json

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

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
    "MAX_ANSWER",
    "MAX_BODY",
    "Poster",
    "Question",
    "checked_url",
    "failed",
    "fetch",
    "fetch_sync",
    "httpx",
    "never_sent",
    "problem_of",
    "read_body",
    "read_body_sync",
    "send_sync",
    "timeouts",
    "unasked_encoding",
    "unusable",
]

CONNECT_TIMEOUT: Final = 10.0
"""Seconds for a connection, for a place in the pool, and for one write."""

MAX_BODY: Final = 64 * 1024
"""How much of the body of an error or of a small answer is read, in bytes."""

LOAD_TIMEOUT: Final = 30.0
"""Seconds in which something of the answer has to arrive."""

MAX_STATE: Final = 64 * 1024 * 1024
"""The longest answer that is read, in bytes."""

T = TypeVar("T")

DEADLINE: Final = 30.0
"""Seconds in which a call has come to its end."""

KEEPALIVE: Final = 2.0
"""Seconds that an idle connection is kept: less than servers do, which close theirs after 5 s. A
request that meets such a close fails, and nobody knows whether it was read."""

MAX_ANSWER: Final = 1024 * 1024
"""The longest answer that is read, in bytes."""

ATTEMPT: Final = 10.0
"""Seconds in which something of an answer has to arrive, where the request can be repeated."""


def checked_url(url: str) -> str:
    """Return a URL that httpx can take.

    Raises:
        ValueError: it cannot.
    """
    if isinstance(url, str):  # else Target.read says what is wrong
        try:
            httpx.URL(url)
        except httpx.InvalidURL as error:
            raise ValueError(f"not a URL: {error}") from None
    return url


def timeouts(read: float) -> httpx.Timeout:
    """Return the time-outs of a request.

    Args:
        read: seconds in which something has to arrive, again and again.

    Raises:
        ValueError: it is not more than 0.
    """
    if not read > 0:
        raise ValueError(f"a time-out is more than 0 s, not {read}")
    return httpx.Timeout(CONNECT_TIMEOUT, read=read)


def unusable(error: httpx.RequestError) -> ClientError | None:
    """Return what to raise for an error that the next attempt would meet again, else ``None``."""
    if isinstance(error, httpx.TooManyRedirects):
        return ClientError("the server sends the request from one URL to the next without an end")
    if isinstance(error, httpx.UnsupportedProtocol):
        return ClientError("the server sends the request to a URL that is not http or https")
    if isinstance(error, httpx.LocalProtocolError):
        # Its text may hold the header, which may hold a secret.
        return ClientError("a header of the request has characters that HTTP does not allow")
    return None


def failed(core: StreamCore, error: httpx.RequestError) -> None:
    """Tell a stream that a request came to nothing.

    Raises:
        ClientError: the next attempt would meet the same error, or there is no next attempt.
    """
    final = unusable(error)
    if final is not None:
        core.give_up()
        raise final from error
    try:
        core.failed(problem_of(error))
    except StreamUnavailable as unavailable:
        raise unavailable from error


def never_sent(error: httpx.RequestError) -> bool:
    """Tell whether an error proves that nothing of the request has reached the server."""
    return isinstance(error, httpx.ConnectError | httpx.ConnectTimeout | httpx.PoolTimeout)


def problem_of(error: Exception) -> str:
    """Say in a few words what went wrong."""
    text = shown(str(error))  # some quote what the server sent
    return f"{type(error).__name__}: {text}" if text else type(error).__name__


def unasked_encoding(response: httpx.Response) -> str | None:
    """Return a body's content encoding, fit to be shown, if it has one; every request forbids it.

    Such a body is not decoded: a few bytes could become any number of them.
    """
    encoding = response.headers.get("content-encoding", "").strip().lower()
    return None if encoding in {"", "identity"} else shown(encoding)


def send_sync(client: httpx.Client, request: httpx.Request, **options: Any) -> httpx.Response:
    """Send a request without an event loop; the body is to be read, and the response closed.

    Args:
        client: whose connections to use.
        request: what to send.
        options: more of what ``client.send`` takes.

    Raises:
        httpx.RequestError: it came to nothing. That holds for a host's name that nobody can have,
            too, such as ``a..b``: an event loop finds none of that name, but a socket refuses it.
    """
    try:
        return client.send(request, stream=True, **options)
    except UnicodeError as error:
        raise httpx.ConnectError(str(error), request=request) from error


async def read_body(response: httpx.Response, limit: int = MAX_BODY) -> bytes:
    """Read a response's body as it was sent, and at most ``limit`` bytes of it.

    Raises:
        httpx.RequestError: it broke off.
    """
    body = bytearray()
    async for chunk in response.aiter_raw():
        body += chunk
        if len(body) >= limit:
            break
    return bytes(body[:limit])


def read_body_sync(response: httpx.Response, limit: int = MAX_BODY) -> bytes:
    """Do as `read_body` does, without an event loop."""
    body = bytearray()
    for chunk in response.iter_raw():
        body += chunk
        if len(body) >= limit:
            break
    return bytes(body[:limit])


class Question:
    """What is asked.

    Args:
        method: of the request.
        url: of the request.
        token: sent as ``Authorization: Bearer``.
        headers: more headers.
        absent: the code of a 404 that says that there is no state, which is an answer too.

    Raises:
        TypeError: the token is no ``str``.
        ValueError: no header can carry it.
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
        self.headers = over(headers or {}, own)
        self.absent = absent


async def fetch(
    question: Question,
    client: httpx.AsyncClient | None,
    timeout: float,  # noqa: ASYNC109 - between two bytes, not of the whole call
) -> Any:
    """Ask, and return the answer as JSON gives it; ``None`` for the 404 that is one.

    Raises:
        LoadFailed: the server says no, or what it says is no JSON: again would not help.
        ClientError: it could not be reached, or answered 5xx, 408 or 429: again may help.
    """
    async with contextlib.nullcontext(client) if client else httpx.AsyncClient() as http:
        try:
            async with http.stream(
                question.method, question.url, headers=question.headers, timeout=timeouts(timeout)
            ) as response:
                body = await read_body(response, _limit(response))
        except httpx.RequestError as error:
            raise _unreached(question, error) from error
    return _answer(question, response, body)


def fetch_sync(question: Question, client: httpx.Client | None, timeout: float) -> Any:
    """Do as `fetch` does, without an event loop."""
    with contextlib.nullcontext(client) if client else httpx.Client() as http:
        request = http.build_request(
            question.method, question.url, headers=question.headers, timeout=timeouts(timeout)
        )
        try:
            with contextlib.closing(send_sync(http, request)) as response:
                body = read_body_sync(response, _limit(response))
        except httpx.RequestError as error:
            raise _unreached(question, error) from error
    return _answer(question, response, body)


def _unreached(question: Question, error: httpx.RequestError) -> ClientError:
    final = unusable(error)
    if final is not None:
        return LoadFailed(str(final))
    where = shown_url(question.url)
    return ClientError(f"no state could be loaded from {where}: {problem_of(error)}")


def _limit(response: httpx.Response) -> int:
    """One byte more than an answer may have, so that it is seen when there are more."""
    return MAX_STATE + 1 if response.status_code == 200 else MAX_BODY


def _answer(question: Question, response: httpx.Response, body: bytes) -> Any:
    status, where = response.status_code, shown_url(question.url)
    if status == 200:
        if len(body) > MAX_STATE:
            raise LoadFailed(f"{where} answered with more than the {MAX_STATE} bytes that are read")
        encoding = unasked_encoding(response)
        if encoding is not None:
            raise LoadFailed(f"{where} answered in the encoding {encoding}, unasked")
        try:
            return msgspec.json.decode(body)
        except (msgspec.MsgspecError, ValueError, RecursionError):
            raise LoadFailed(f"{where} did not answer with JSON") from None
    code, sentence = refusal(response.reason_phrase, body)
    if status == 404 and code is not None and code == question.absent:
        return None
    text = f"{where} answered {status}{f' ({code})' if code else ''}: {sentence}"
    if judge(status, "", can_refresh=False) is Verdict.RETRY:
        raise ClientError(text)
    raise LoadFailed(text)


class Poster:
    """Makes requests with the connections of one publisher. Tasks may share it.

    Args:
        token: sent as ``Authorization: Bearer``.
        headers: more headers.
        own: those of the publisher; they stand above ``headers``.
        client: whose connections to use; it is not closed.
        retries: whether requests are repeated at all; without, every failure raises at once.
        on_state: told of each wait before a request is repeated.
        random: gives a number from 0 up to 1.
        now: the time in seconds since 1970, for a ``Retry-After`` that is a date.

    Raises:
        TypeError: the token is no ``str``.
        ValueError: no header can carry it.
    """

    def __init__(
        self,
        *,
        token: str | None = None,
        headers: Mapping[str, str] | None = None,
        own: Mapping[str, str] | None = None,
        client: httpx.AsyncClient | None = None,
        retries: bool = True,
        on_state: StateCallback | None = None,
        random: Callable[[], float] = random_module.random,
        now: Callable[[], float] = time.time,
    ) -> None:
        ours = {
            "Accept": "application/json",
            "Accept-Encoding": "identity",
            "Content-Type": "application/json",
            **bearer(token),
            **(own or {}),
        }
        self._headers = over(headers or {}, ours)
        if client is None:
            self._client = httpx.AsyncClient(limits=httpx.Limits(keepalive_expiry=KEEPALIVE))
        else:
            self._client = client
        self._owns_client = client is None
        self._retries = retries
        self._on_state = on_state
        self._random = random
        self._now = now

    async def aclose(self) -> None:
        """Close the connections, if they are its own. Idempotent."""
        if self._owns_client:
            await self._client.aclose()

    async def post(
        self, url: str, body: object, expected: type[T], deadline: float, *, harmless: bool = False
    ) -> T:
        """Post a body and read the answer.

        Args:
            url: where.
            body: what; encoded before anything is sent.
            expected: what the answer is decoded as.
            deadline: seconds in which the call has come to its end.
            harmless: the server does once what it is asked twice. Else a request is repeated only
                where it was not read or not taken.

        Raises:
            TypeError: the body cannot be written as JSON.
            PublishRefused: the server said no.
            ClientError: no answer came, or not in time, or 5xx, or it is none.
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
                        timeout=timeouts(min(deadline, ATTEMPT) if harmless else deadline),
                        follow_redirects=False,  # that would make a GET of it
                    ) as response,
                ):
                    # One byte more than it may have, so that it is seen when there are more.
                    limit = MAX_ANSWER + 1 if response.is_success else MAX_BODY
                    answer = await read_body(response, limit)
            except TimeoutError:
                raise ClientError(f"{shown_url(url)} did not answer within {deadline} s") from None
            except httpx.RequestError as error:
                final = unusable(error)
                failure: ClientError | PublishRefused = final or ClientError(
                    f"{shown_url(url)} did not answer: {problem_of(error)}"
                )
                again = never_sent(error) or (harmless and final is None)
                cause, after = error, 0.0 if again else None
            else:
                if response.is_success:
                    return _read(url, response, answer, expected)
                failure, after = self._refused(url, response, answer, harmless=harmless)
            wait = (
                math.inf
                if after is None or not self._retries
                else after + backoff(attempt, self._random)
            )
            if clock() + wait >= end:
                raise failure from cause
            attempt += 1
            why = str(failure) if cause is None else problem_of(cause)
            report(self._on_state, StreamState("waiting", attempt, wait, why))
            await asyncio.sleep(wait)

    def _refused(
        self, url: str, response: httpx.Response, body: bytes, *, harmless: bool
    ) -> tuple[ClientError | PublishRefused, float | None]:
        """Return what an answer other than 2xx means, and when to ask again, if at all."""
        status = response.status_code
        refused = PublishRefused(status, *refusal(response.reason_phrase, body))
        otherwise = 0.0 if harmless else None
        if status in {429, 503}:
            after = retry_after(response.headers.get("retry-after"), self._now())
            return refused, otherwise if after is None else after
        if status >= 500:  # an error, perhaps a proxy's: nothing says how far the request came
            problem = f"{shown_url(url)} answered {status}: {refused.message}"
            return ClientError(problem), otherwise
        return refused, otherwise if status == 408 else None


def _read(url: str, response: httpx.Response, body: bytes, expected: type[T]) -> T:
    encoding = unasked_encoding(response)
    if len(body) > MAX_ANSWER:
        problem = f"its answer has more than the {MAX_ANSWER} bytes that are read"
    elif encoding is not None:
        problem = f"its answer is in the encoding {encoding}, unasked"
    else:
        try:
            return msgspec.json.decode(body, type=expected)
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            problem = shown(str(error))
    raise ClientError(f"{shown_url(url)} did not answer as a server does: {problem}")
