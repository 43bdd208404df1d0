"""``tidegate doctor``: check a deployment through its proxies."""

from __future__ import annotations

import asyncio
import re
import ssl
from collections import Counter
from contextlib import suppress
from pathlib import Path  # noqa: TC003 - typer reads the hints
from typing import Annotated

import httpx
import msgspec
import typer
from rich.console import Console

from tidegate.cli.commands.doctor_checks import DeploymentChecks, Finding
from tidegate.cli.commands.doctor_live import LiveChecks, find_live_stream
from tidegate.cli.console import CommandFailed, write_line
from tidegate.cli.interrupts import run_command
from tidegate.cli.options import DEFAULT_URL, Token, base_url

_COLORS = {"ok": "green", "warn": "yellow", "fail": "red", "skip": None}


def doctor(
    url: Annotated[
        str,
        typer.Argument(
            envvar="TIDEGATE_URL", help="A server's base URL, or an application's stream or page."
        ),
    ] = DEFAULT_URL,
    *,
    token: Token = None,
    cookie: Annotated[
        str | None,
        typer.Option(
            envvar="TIDEGATE_COOKIE", metavar="NAME=VALUE", help="An application's login."
        ),
    ] = None,
    header: Annotated[
        list[str] | None,
        typer.Option(metavar="NAME:VALUE", help="A header for every request. Repeatable."),
    ] = None,
    channel: Annotated[
        str, typer.Option(metavar="NAME", help="The channel for test events.")
    ] = "tidegate-doctor",
    origin: Annotated[
        str | None, typer.Option(metavar="URL", help="Check CORS for pages of this origin.")
    ] = None,
    idle: Annotated[
        float, typer.Option(min=0, metavar="SECONDS", help="How long to stay idle; 0 skips it.")
    ] = 35,
    timeout: Annotated[
        float, typer.Option(min=0.1, metavar="SECONDS", help="The timeout of each step.")
    ] = 5,
    cacert: Annotated[
        Path | None,
        typer.Option(exists=True, dir_okay=False, help="Trust the certificates in this PEM file."),
    ] = None,
    as_json: Annotated[
        bool, typer.Option("--json", help="Print one JSON object per check.")
    ] = False,
) -> None:
    """Check a deployment for faults, buffering, compression, timeouts, HTTP/2, CORS and resume.

    Publishes two test events, but none to an application. Exits with 1 if a check fails.
    """
    for option, value in (("--token", token), ("--origin", origin)):
        if value and not all("!" <= character <= "~" for character in value):
            raise CommandFailed(f"{option} must be printable ASCII without spaces.", 2)
    tls = ssl.create_default_context(cafile=cacert) if cacert else httpx.create_ssl_context()
    address, _, query = re.sub(r"/v1/stream/?(\?.*)?$", "", url).partition("#")[0].partition("?")
    http = httpx.AsyncClient(
        base_url=base_url(address),
        headers=_parse_headers(token, cookie, header or []),
        verify=tls,
        timeout=timeout,
        trust_env=False,  # A local HTTP_PROXY would be checked along with the deployment.
    )
    path = http.base_url.path.rstrip("/") + "/" * address.endswith("/")
    given = http.base_url.copy_with(path=path, params=httpx.QueryParams(query))

    async def check() -> Counter[str]:
        settings = channel, timeout, idle, origin and origin.rstrip("/")
        stream = http.base_url.join("v1/stream").copy_set_param("channel", channel)
        checks = DeploymentChecks(http, tls, stream, *settings)
        async with http:
            with suppress(TimeoutError):
                async with asyncio.timeout(3 * timeout):
                    if live := await find_live_stream(http, given):
                        checks = LiveChecks(http, tls, live, *settings)
            return await _report(checks, as_json=as_json)

    counts = run_command(check())
    if not as_json:
        write_line(
            f"\n{', '.join(f'{counts[status]} {status}' for status in _COLORS if counts[status])}"
        )
    raise typer.Exit(1 if counts["fail"] else 0)


def _parse_headers(token: str | None, cookie: str | None, lines: list[str]) -> httpx.Headers:
    headers = httpx.Headers({"Authorization": f"Bearer {token}"} if token else {})
    for line in [f"Cookie: {cookie}", *lines] if cookie else lines:
        if not (found := re.fullmatch(r"([\w-]+): *([ -~]*)", line.strip(), re.ASCII)):
            raise CommandFailed(
                "--header must be NAME: VALUE, and like --cookie printable ASCII.", 2
            )
        headers[found[1]] = found[2]
    return headers


async def _report(checks: DeploymentChecks, *, as_json: bool) -> Counter[str]:
    counts: Counter[str] = Counter()
    progress = Console(stderr=True)

    def show(name: str, finding: Finding) -> None:
        counts[finding.status] += 1
        if as_json:
            write_line(msgspec.json.encode({"check": name, **finding._asdict()}).decode())
        else:
            _print_finding(name, finding)

    for finding in await checks.find_faults():
        show("health", finding)
    for name in checks.names:
        with progress.status(f"Checking {name}"):
            finding = await checks.run(name)
        show(name, finding)
    return counts


def _print_finding(name: str, finding: Finding) -> None:
    status = typer.style(f"{finding.status:<4}", fg=_COLORS[finding.status], bold=True)
    # Both texts may quote the server, which must not control the terminal.
    typer.echo(f"{status}  {name:<12} {finding.detail.encode('unicode_escape').decode()}")
    if finding.fix:
        typer.echo(f"{'':19}Fix: {finding.fix.encode('unicode_escape').decode()}")
