"""Outgoing HTTP requests with limits on duration, response size and concurrency."""

from __future__ import annotations

import asyncio
import codecs
import ipaddress
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit

from tidegate._internal.extras import needs_extra

if TYPE_CHECKING:
    from collections.abc import Container

    import httpx


_CONNECTIONS: Final = 100
_MAX_BYTES: Final = 256 * 1024


class FetchFailed(Exception):
    """The request produced no usable response."""


class Fetcher:
    """A pooled HTTP client for one URL.

    Args:
        url: never quoted in messages, because it may contain a password.
        seconds: the total timeout per request.
        max_bytes: the response size limit.

    Raises:
        MissingExtra: httpx is not installed.
    """

    def __init__(self, url: str, *, seconds: float, max_bytes: int = _MAX_BYTES) -> None:
        with needs_extra("client"):
            import httpx  # noqa: PLC0415 - optional dependency
        self._url = url
        self._seconds = seconds
        self._max_bytes = max_bytes
        self._errors: tuple[type[Exception], ...] = (httpx.HTTPError, httpx.InvalidURL, OSError)
        self._limits = httpx.Limits(
            max_connections=_CONNECTIONS, max_keepalive_connections=_CONNECTIONS
        )
        self._httpx = httpx
        self._client: httpx.AsyncClient | None = None

    async def request(
        self, method: str, body: Any = None, *, statuses: Container[int] = (200,)
    ) -> tuple[int, bytes]:
        """Send ``body`` as JSON and return the status and body. Redirects are not followed.

        Raises:
            FetchFailed: a network error, timeout, oversized response or status not in ``statuses``.
        """
        if self._client is None:
            self._client = self._create_client()
        try:
            async with (
                asyncio.timeout(self._seconds),
                self._client.stream(method, self._url, json=body) as response,
            ):
                if response.status_code not in statuses:
                    raise FetchFailed(f"the response has status {response.status_code}")
                content = bytearray()
                async for chunk in response.aiter_bytes():
                    content += chunk
                    if len(content) > self._max_bytes:
                        raise FetchFailed(f"the response has more than {self._max_bytes} bytes")
                return response.status_code, bytes(content).removeprefix(codecs.BOM_UTF8)
        except TimeoutError:
            raise FetchFailed(f"no response within {self._seconds:g} s") from None
        except self._errors as error:
            # The error's message may contain the URL.
            raise FetchFailed(f"no response: {type(error).__name__}") from None

    def _create_client(self) -> httpx.AsyncClient:
        from http.cookiejar import CookieJar, DefaultCookiePolicy  # noqa: PLC0415 - slow to import

        try:
            # An explicit transport disables the proxy variables but still honours SSL_CERT_FILE.
            direct = _bypasses_proxy(urlsplit(self._url).hostname or "")
            return self._httpx.AsyncClient(
                timeout=self._seconds,
                limits=self._limits,
                transport=self._httpx.AsyncHTTPTransport(limits=self._limits) if direct else None,
                # Requests are made on behalf of different users, so no cookie may be stored.
                cookies=CookieJar(DefaultCookiePolicy(allowed_domains=())),
            )
        except (ImportError, ValueError, OSError, self._httpx.InvalidURL) as error:
            raise FetchFailed(
                f"cannot create the HTTP client ({type(error).__name__}); check the URL, "
                "SSL_CERT_FILE and the *_PROXY variables (a SOCKS proxy needs httpx[socks])"
            ) from None

    async def aclose(self) -> None:
        """Close the connections."""
        client = self._client
        self._client = None
        if client is not None:
            await client.aclose()


def _bypasses_proxy(host: str) -> bool:
    from urllib.request import proxy_bypass  # noqa: PLC0415 - slow to import

    try:
        address = ipaddress.ip_address(host)
        local = address.is_loopback or address.is_unspecified
    except ValueError:
        local = f".{host}".rstrip(".").endswith(".localhost")
    return local or bool(proxy_bypass(host))
