"""The checks of ``tidegate doctor``."""

from __future__ import annotations

import asyncio
import secrets
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, ClassVar, Final, Literal, NamedTuple
from urllib.parse import quote

import httpx
import msgspec

from tidegate._internal.clock import monotonic
from tidegate.sse import Decoder

if TYPE_CHECKING:
    import ssl
    from collections.abc import AsyncIterator

    from tidegate.sse import ServerSentEvent


_REPORT_SECONDS: Final = 3
_CLIENT_STALL_SECONDS: Final = 45
# Each check, in order, with the check that must pass before it.
_PREREQUISITES: Final = {
    "connection": None,
    "buffering": "connection",
    "compression": "buffering",
    "resume": "buffering",
    "cors": "buffering",
    "http2": "connection",
    "idle": "buffering",
}
_ACCESS_FIX: Final = "Pass a --token that may subscribe and publish to --channel."
# By check, and then for the faults that any check can meet.
FIXES: Final = {
    "connection": "Check the URL, and that the proxy forwards /v1/ to a running node. "
    "For a private CA, pass --cacert.",
    "buffering": 'Disable response buffering and caching for /v1/ (nginx: "proxy_buffering off"; '
    'Caddy: "flush_interval -1").',
    "compression": "Exclude text/event-stream from compression (nginx: gzip_types; Caddy: encode).",
    "resume": "Forward the Last-Event-ID header, give all nodes the same --broker, and keep the "
    "namespace's history_size above 0.",
    "cors": "Start the server with --allow-origin ORIGIN. The proxy must forward OPTIONS requests "
    "and add no CORS headers of its own.",
    "http2": "Enable TLS and HTTP/2 on the proxy, or share one connection between tabs with "
    "connectShared().",
    "idle": "Keep gateway.heartbeat below 45 s and below the proxy's idle timeout (nginx: "
    "proxy_read_timeout). Also check gateway.max_age and limits on response duration.",
    "server": "Check the node's limits, its log and /readyz.",
    "access": _ACCESS_FIX,
    "redirect": "Use the final URL.",
    "request": "Check --channel.",
}
_ERROR_FIXES: Final = {
    "host_not_allowed": "Start the server with --allow-origin and the proxy's public origin.",
    "unknown_namespace": "Pass a --channel in a configured namespace, such as room:doctor.",
    "access_denied": _ACCESS_FIX,
    "broker_unavailable": "Restore the node's connection to its broker.",
}


class Finding(NamedTuple):
    """The result of one check."""

    status: Literal["ok", "warn", "fail", "skip"]
    detail: str
    fix: str = ""


class _Fault(msgspec.Struct):
    part: str
    reason: str
    node: str = ""
    warning: bool = False
    fix: str = "Remove the cause; the process's log has details. Delivery then resumes by itself."


class _HealthReport(msgspec.Struct):
    streams: bool
    faults: list[_Fault]


class CheckFailed(Exception):
    """The arguments are the detail, and a fix if the check's usual one does not apply."""


class _Stream:
    def __init__(self, response: httpx.Response, fixes: dict[str, str]) -> None:
        self._fixes = fixes
        self.headers = response.headers
        self.chunks = response.aiter_bytes()
        self._decoder = Decoder()

    async def read_until(self, event_type: str, text: str = "") -> ServerSentEvent:
        async for chunk in self.chunks:
            for event in self._decoder.feed(chunk):
                if event.type == event_type and text in event.data:
                    return event
                if event.type == "stream_error":
                    fix = self._fixes["server"]
                    raise CheckFailed(f"The server closed the stream: {event.data[:200]}", fix)
                if event.type == "state_resync_required":
                    raise CheckFailed(
                        f"The server lost events: {event.data[:200]}", self._fixes["resume"]
                    )
        raise CheckFailed("The stream ended early.")


@dataclass
class DeploymentChecks:
    """Call `find_faults`, then run each of `names` in order. Durations are in seconds."""

    http: httpx.AsyncClient
    tls: ssl.SSLContext
    stream_url: httpx.URL
    channel: str
    timeout: float
    idle: float
    origin: str | None
    _passed: set[str] = field(default_factory=set)
    _cursor: str = ""
    _health: str = "Its health report needs an admin --token and `tidegate serve`."
    names: tuple[str, ...] = tuple(_PREREQUISITES)

    fixes: ClassVar[dict[str, str]] = FIXES
    error_fixes: ClassVar[dict[str, str]] = _ERROR_FIXES  # by the code of an error response

    async def find_faults(self) -> list[Finding]:
        """Return the faults that the server reports. A relay or worker gets no other checks."""
        try:
            async with asyncio.timeout(self.timeout + _REPORT_SECONDS):
                response = await self.http.get("v1/health", timeout=None)
            report = msgspec.json.decode(response.content, type=_HealthReport)
        except httpx.HTTPError, OSError, msgspec.DecodeError, UnicodeError:
            return []  # the connection check explains it
        self._health = "" if report.faults else "It reports no faults."
        findings = []
        for fault in report.faults:
            detail = f"{fault.part}{fault.node and f' on {fault.node}'}: {fault.reason}"
            findings.append(Finding("warn" if fault.warning else "fail", detail, fault.fix))
        if report.streams:
            return findings
        self.names = ()
        return findings or [Finding("ok", "The process reports no faults.")]

    async def run(self, name: str) -> Finding:
        """Run one check. Network errors become findings."""
        if (needed := _PREREQUISITES[name]) and needed not in self._passed:
            return Finding("skip", f"Needs the {needed} check to pass.")
        try:
            async with asyncio.timeout(3 * self.timeout + (self.idle if name == "idle" else 0)):
                finding: Finding = await getattr(self, f"_check_{name}")()
        except CheckFailed as failed:
            finding = Finding("fail", *failed.args)
        except TimeoutError, httpx.TimeoutException:
            finding = Finding("fail", f"The expected data did not arrive in {self.timeout:g} s.")
        except (httpx.HTTPError, OSError) as error:
            finding = Finding("fail", f"{type(error).__name__}: {error}")
        if finding.status in {"warn", "fail"}:
            return finding._replace(fix=finding.fix or self.fixes[name])
        self._passed.add(name)
        return finding

    async def _check_connection(self) -> Finding:
        response = await self.http.get(f"v1/channels/{quote(self.channel, safe='')}")
        await self._check_response(response, "application/json")
        detail = f"The server responds and allows access to the channel. {self._health}"
        return Finding("ok", detail.strip())

    async def _check_buffering(self) -> Finding:
        async with self._open() as stream:
            await stream.read_until("stream_open")
            started = monotonic()
            marker = await self._publish()
            try:
                self._cursor = (await stream.read_until("doctor", marker)).id
            except httpx.ReadTimeout:
                fix = f"Give all nodes the same --broker. {FIXES['buffering']}"
                return Finding("fail", "The stream opened, but an event did not arrive.", fix)
            elapsed = monotonic() - started
        return Finding("ok", f"An event arrived {elapsed * 1000:.0f} ms after it was published.")

    async def _check_compression(self) -> Finding:
        async with self._open({"Accept-Encoding": "gzip, deflate, br, zstd"}) as stream:
            encoding = stream.headers.get("content-encoding", "identity")
            if encoding in {"identity", "gzip", "deflate"}:  # httpx always decodes these
                await stream.read_until("stream_open")
        if encoding == "identity":
            return Finding("ok", "The stream is not compressed.")
        return Finding("warn", f"The stream is compressed with {encoding}, which can delay events.")

    async def _check_resume(self) -> Finding:
        marker = await self._publish()
        async with self._open({"Last-Event-ID": self._cursor}) as stream:
            await stream.read_until("doctor", marker)
        return Finding("ok", "A reconnecting client received the event it had missed.")

    async def _check_cors(self) -> Finding:
        if not self.origin:
            return Finding("skip", "Pass --origin if your pages are served from another origin.")
        if f"{self.origin}/" == str(self.http.base_url.join("/")):
            return Finding("ok", "Pages of the same origin need no CORS.")
        headers = {
            "Origin": self.origin,
            "Access-Control-Request-Method": "GET",
            "Access-Control-Request-Headers": "authorization,last-event-id",
        }
        request = self.http.build_request("OPTIONS", self.stream_url, headers=headers)
        for name in "authorization", "cookie":  # Browsers send preflights without credentials.
            request.headers.pop(name, None)
        preflight = await self.http.send(request)
        if not preflight.is_success:
            raise CheckFailed(f"The preflight from {self.origin} got HTTP {preflight.status_code}.")
        names = preflight.headers.get("access-control-allow-headers", "").lower()
        if "authorization" not in names or not ("last-event-id" in names or "*" in names):
            raise CheckFailed(
                "The preflight must allow the Authorization and Last-Event-ID headers."
            )
        async with self._open({"Origin": self.origin}) as stream:
            for received in (preflight.headers, stream.headers):
                allowed = received.get("access-control-allow-origin", "")
                if allowed not in {"*", self.origin}:
                    raise CheckFailed(
                        f'Access-Control-Allow-Origin is "{allowed}", not {self.origin}.'
                    )
        return Finding("ok", f"Pages of {self.origin} can open streams.")

    async def _check_http2(self) -> Finding:
        url = self.http.base_url
        protocol = None
        if url.scheme == "https":
            self.tls.set_alpn_protocols(["h2", "http/1.1"])  # httpx resets this per connection.
            _, writer = await asyncio.open_connection(url.host, url.port or 443, ssl=self.tls)
            protocol = writer.get_extra_info("ssl_object").selected_alpn_protocol()
            writer.transport.abort()
        if protocol == "h2":
            return Finding("ok", "The server offers HTTP/2.")
        return Finding("warn", "Without HTTP/2, a browser opens at most six streams per host.")

    async def _check_idle(self) -> Finding:
        if not self.idle:
            return Finding("skip", "Disabled by --idle 0.")
        heartbeats = 0
        async with self._open(read_seconds=_CLIENT_STALL_SECONDS) as stream:
            await stream.read_until("stream_open")
            started = monotonic()
            with suppress(TimeoutError, httpx.TransportError):
                async with asyncio.timeout(self.idle) as deadline:
                    async for _ in stream.chunks:
                        heartbeats += 1
        if not deadline.expired():
            elapsed = monotonic() - started
            return Finding("fail", f"An idle stream closed or stalled after {elapsed:.0f} s.")
        if not heartbeats:
            fix = "Use an --idle above gateway.heartbeat (15 s by default)."
            return Finding("warn", f"No heartbeat arrived in {self.idle:g} s.", fix)
        return Finding("ok", f"An idle stream stayed open for {self.idle:g} s, with heartbeats.")

    @asynccontextmanager
    async def _open(
        self, headers: dict[str, str] | None = None, read_seconds: float | None = None
    ) -> AsyncIterator[_Stream]:
        defaults = {"Accept": "text/event-stream", "Accept-Encoding": "identity"}
        async with self.http.stream(
            "GET",
            self.stream_url,
            headers=defaults | (headers or {}),
            timeout=read_seconds or self.timeout,
        ) as response:
            await self._check_response(response, "text/event-stream")
            yield _Stream(response, self.fixes)

    async def _publish(self) -> str:
        marker = secrets.token_hex(8)
        event = {"channel": self.channel, "type": "doctor", "data": marker}
        response = await self.http.post("v1/publish", json=event)
        await self._check_response(response, "application/json")
        match _parse_json(response):
            case {"results": [{"error": error, "code": str(code)}]}:
                raise CheckFailed(
                    f"Publishing failed: {error}", _ERROR_FIXES.get(code, _ACCESS_FIX)
                )
        return marker

    async def _check_response(self, response: httpx.Response, media_type: str) -> None:
        status = response.status_code
        received = response.headers.get("content-type", "")
        if status == 200 and received.startswith(media_type):
            return
        detail = f"{response.url.path} returned HTTP {status}"
        if response.has_redirect_location:
            raise CheckFailed(f"{detail} to {response.headers['location']}", self.fixes["redirect"])
        fixes = {
            400: self.fixes["request"],
            422: self.fixes["request"],
            401: self.fixes["access"],
            403: self.fixes["access"],
        }
        fix = fixes.get(status, self.fixes["connection"])
        if received.startswith("application/json"):
            await response.aread()
            match _parse_json(response):
                case {"error": str(error), "code": str(code)}:
                    raise CheckFailed(f"{detail}: {error[:300]}", self.error_fixes.get(code, fix))
        raise CheckFailed(f'{detail} with content type "{received}".', fix)


def _parse_json(response: httpx.Response) -> object:
    try:
        return response.json()
    except ValueError:
        return None
