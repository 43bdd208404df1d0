"""The checks of ``tidegate doctor`` for an application with `Live` or the Django app.

Such an application has one stream route behind its own login, and no route that publishes.
"""

from __future__ import annotations

import asyncio
import html
import re
from contextlib import suppress
from dataclasses import dataclass
from typing import ClassVar, Final

import httpx
import msgspec

from tidegate.cli.commands.doctor_checks import FIXES, CheckFailed, DeploymentChecks, Finding

_SCRIPT: Final = re.compile(r'<script type="module" src="([^"]*/)live\.js" data-tidegate')
_SIGNED: Final = re.compile(r"<!--tidegate [0-9a-f]+ (\S+) (\S+?)(?: every=\S+)?-->")
_MAX_BYTES: Final = 4 * 1024 * 1024
_ATTEMPTS: Final = 3
_LOGIN_FIX: Final = (
    "Pass a user's login with --cookie, --token or --header. For Django, pass the URL of a page "
    "that has a {% live %} block."
)


async def find_live_stream(http: httpx.AsyncClient, url: httpx.URL) -> httpx.URL | None:
    """Return the stream of the application at a URL, or ``None`` if it is a gateway or unknown.

    The URL may be that of the stream, of a Django page, or of an application with ``/live``.
    """

    async def read(target: httpx.URL, media_type: str) -> str:
        body = b""
        async with http.stream("GET", target) as response:
            if response.is_success and media_type in response.headers.get("content-type", ""):
                async for chunk in response.aiter_bytes():
                    if len(body := body + chunk) > _MAX_BYTES:
                        break
        return body.decode(errors="replace")

    async def has_client(path: str) -> bool:
        script = url.copy_with(path=f"{path}/client.js", query=None)
        return "stream_open" in await read(script, "javascript")

    path = url.path.rstrip("/")
    with suppress(httpx.HTTPError, OSError):  # the connection check explains it
        if await has_client(f"{path.removesuffix('/v1')}/v1"):
            return None
        if await has_client(path):
            return url
        page = await read(url, "text/html")
        if script := _SCRIPT.search(page):
            signed = [".".join(pair) for pair in dict(_SIGNED.findall(page)).items()]
            folder = httpx.URL(html.unescape(script[1])).path
            return url.copy_with(path=folder, params={"signed": signed})
        for candidate in dict.fromkeys([f"{path}/live", "/live"]):
            if await has_client(candidate):
                return url.copy_with(path=candidate, query=None)
    return None


class _Channel(msgspec.Struct):
    recovered: bool = False


class _Opening(msgspec.Struct):
    """The data of ``stream_open``."""

    channels: dict[str, _Channel]
    poll: bool = False


class _Envelope(msgspec.Struct):
    data: _Opening


@dataclass
class LiveChecks(DeploymentChecks):
    """Reads the application's stream as the given user would. It publishes nothing."""

    _polls: bool = False  # whether the server is WSGI, and ends each response at once

    fixes: ClassVar[dict[str, str]] = FIXES | {
        "connection": "Check the URL, and that the proxy forwards it to the application. "
        "For a private CA, pass --cacert.",
        "buffering": "Disable response buffering and caching for the stream's path (nginx: "
        '"proxy_buffering off"; Caddy: "flush_interval -1"), also in middleware.',
        "resume": "Forward the Last-Event-ID header, and give all processes the same broker.",
        "cors": "In the application's CORS middleware, allow that origin, credentials, and the "
        "Authorization and Last-Event-ID headers.",
        "idle": "Keep heartbeat below 45 s and below the proxy's idle timeout (nginx: "
        "proxy_read_timeout). Also check max_age and limits on response duration.",
        "server": "See the application's log, under tidegate.live.",
        "access": _LOGIN_FIX,
        "request": "Add the query parameters that the channels function needs to the URL.",
        "redirect": f"Use the final URL. If that is a login page: {_LOGIN_FIX}",
    }
    error_fixes: ClassVar[dict[str, str]] = {"broker_unavailable": fixes["server"]}

    async def find_faults(self) -> list[Finding]:
        """Return nothing: an application has no health report, and refuses streams instead."""
        return []

    async def _check_connection(self) -> Finding:
        async with self.http.stream("GET", self.stream_url) as response:
            status = response.status_code
        if status in (301, 307, 308, 404):  # Django's path ends in a slash, and FastAPI's does not
            path = self.stream_url.path
            other = self.stream_url.copy_with(path=path[:-1] if path[-1] == "/" else f"{path}/")
            async with self.http.stream("GET", other) as response:
                if response.status_code not in (301, 307, 308, 404):
                    self.stream_url = other
        async with self._open():
            return Finding("ok", f"The application accepts the login at {self.stream_url.path}.")

    async def _check_buffering(self) -> Finding:
        self._cursor, opening = await self._read_opening()
        self._polls = opening.poll
        count = sum(name.partition(":")[0] != "tidegate-idle" for name in opening.channels)
        how = "The server is WSGI, so pages poll" if self._polls else "The stream opens at once"
        noun = "channel" if count == 1 else "channels"
        return Finding("ok", f"{how}. This login has {count} {noun}.")

    async def _check_resume(self) -> Finding:
        _, opening = await self._read_opening({"Last-Event-ID": self._cursor})
        if not all(channel.recovered for channel in opening.channels.values()):
            raise CheckFailed("The server did not resume from the client's cursor.")
        return Finding("ok", "A reconnecting client resumes from its cursor.")

    async def _check_cors(self) -> Finding:
        finding = await super()._check_cors()
        has_cookie = self.http.cookies or "cookie" in self.http.headers
        if self.origin and has_cookie and f"{self.origin}/" != str(self.http.base_url.join("/")):
            async with self._open({"Origin": self.origin}) as stream:
                allowed = [
                    stream.headers.get(f"access-control-allow-{suffix}")
                    for suffix in ("origin", "credentials")
                ]
            if allowed != [self.origin, "true"]:
                raise CheckFailed(f"Pages of {self.origin} may not send the login's cookie.")
        return finding

    async def _check_http2(self) -> Finding:
        if self._polls:
            return Finding("skip", "Polls hold no connection.")
        return await super()._check_http2()

    async def _check_idle(self) -> Finding:
        if self._polls:
            return Finding("skip", "Polls end at once.")
        return await super()._check_idle()

    async def _read_opening(self, headers: dict[str, str] | None = None) -> tuple[str, _Opening]:
        """Return a new stream's cursor and first frame."""
        attempts = _ATTEMPTS
        while True:
            async with self._open(headers) as stream:
                try:
                    event = await stream.read_until("stream_open")
                    return event.id, msgspec.json.decode(event.data, type=_Envelope).data
                except msgspec.DecodeError as error:
                    raise CheckFailed(f"The first frame is malformed: {error}") from None
                except CheckFailed:  # a WSGI worker refuses polls while it starts
                    if not (attempts := attempts - 1):
                        raise
            await asyncio.sleep(0.5)
