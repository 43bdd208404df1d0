"""``tidegate demo``: an order service that shows commits arriving in the browser."""

# ruff: noqa: PLC0415 - the demo needs extras that other commands do not

from __future__ import annotations

import asyncio
import contextlib
import tempfile
from typing import Annotated, Final

import typer

from tidegate._internal.extras import require_modules
from tidegate.cli.console import CommandFailed, complain, write_line

_DEFAULT_PORT: Final = 8700
_PACKAGES: Final = ("uvicorn", "httptools", "starlette", "sqlalchemy", "greenlet", "aiosqlite")


def demo(
    database: Annotated[
        str | None,
        typer.Option(metavar="URL", help="Use a temporary schema in this PostgreSQL database."),
    ] = None,
    host: Annotated[str, typer.Option(help="The address to listen on.")] = "127.0.0.1",
    port: Annotated[
        int | None,
        typer.Option(min=0, max=65535, help=f"By default {_DEFAULT_PORT}, or else a free port."),
    ] = None,
) -> None:
    """Run an order service whose page shows each commit arriving in the browser.

    It uses SQLite by default, and deletes its data on exit.
    """
    require_modules("all", *_PACKAGES)
    if database is not None and not database.startswith("postgres"):
        raise CommandFailed(
            "--database takes postgresql://USER:PASSWORD@HOST/NAME. Omit it to use SQLite.", 2
        )
    with tempfile.TemporaryDirectory(prefix="tidegate-demo-") as directory:
        asyncio.run(_run(directory, database, host, _choose_port(host, port)))


def _choose_port(host: str, port: int | None) -> int:
    from tidegate.demo.supervisor import bind

    try:
        with bind(host, _DEFAULT_PORT if port is None else port) as sock:
            return int(sock.getsockname()[1])
    except OSError as error:
        if port is None:
            return _choose_port(host, 0)
        raise CommandFailed(
            f"Cannot listen on {host!a}, port {port}: {error.strerror}. Change --host or --port."
        ) from None


async def _run(directory: str, database: str | None, host: str, port: int) -> None:
    from tidegate.demo.orders import temporary_schema
    from tidegate.demo.supervisor import Settings, supervise
    from tidegate.server.hosts import is_loopback

    if not is_loopback(host):
        complain(f"The demo has no authentication. Anyone who can reach {host!a} can use it.")
    async with temporary_schema(database) if database else contextlib.nullcontext() as schema:
        settings = Settings(
            database=database or f"sqlite:///{directory}/orders.db",
            schema=schema,
            # On SQLite, one node runs at a time. This file survives the kill button.
            broker=None if database else f"sqlite:///{directory}/history.db",
            host=host,
            ports=[port],
        )
        address = f"[{host}]" if ":" in host else host
        await supervise(settings, f"http://{address}:{port}/", write_line)
