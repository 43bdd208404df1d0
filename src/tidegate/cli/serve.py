"""``tidegate serve``: run the server."""

from __future__ import annotations

from pathlib import Path  # noqa: TC003 - typer reads the hints
from typing import Annotated, Literal

import typer

from tidegate.cli.console import CommandFailed, write_line
from tidegate.config import load_config
from tidegate.config.secrets import strip_file_artifacts
from tidegate.errors import BrokerUnavailable, ConfigError, MissingExtra, ServeError

__all__ = ["serve"]

_NOT_STARTED = 3
_OF_THE_EXTRA = {"uvicorn", "uvloop", "httptools", "starlette"}


def serve(
    *,
    host: Annotated[
        str | None,
        typer.Option(
            metavar="HOST",
            show_default="127.0.0.1",
            help="Where to listen; without a token only on loopback.",
        ),
    ] = None,
    port: Annotated[
        int | None,
        typer.Option(
            min=0, max=65535, metavar="PORT", show_default="8765", help="0 takes a free one."
        ),
    ] = None,
    config: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            show_default=False,
            help="A tidegate.toml. The environment (TIDEGATE__SECTION__KEY) goes before it, and "
            "flags go before both.",
        ),
    ] = None,
    broker: Annotated[
        str | None,
        typer.Option(
            metavar="URL",
            show_default="memory:",
            help="Where channel history is stored: memory:, sqlite:///PATH or redis://HOST:PORT.",
        ),
    ] = None,
    data: Annotated[
        str | None,
        typer.Option(
            metavar="DIR",
            show_default=False,
            help="A folder for the histories of channels: they survive a restart.",
        ),
    ] = None,
    workers: Annotated[
        int | None,
        typer.Option(
            metavar="N",
            show_default="1",
            help="Worker processes. More than one requires a Redis broker and disables sessions.",
        ),
    ] = None,
    event_ring_size: Annotated[
        int | None,
        typer.Option(
            min=0,
            metavar="N",
            show_default="8000",
            help="Events of a session kept for replay; at most 1,000,000.",
        ),
    ] = None,
    token: Annotated[
        str | None,
        typer.Option(
            envvar="TIDEGATE_TOKEN",
            metavar="TOKEN",
            show_default=False,
            help="Who does not give it is refused. Better in the environment.",
        ),
    ] = None,
    pid_file: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            show_default="one that tidegate drain finds",
            help="Where to say which process this is.",
        ),
    ] = None,
    dev: Annotated[
        bool,
        typer.Option(
            "--dev",
            help="Let everybody on this machine, and pages of any origin on it, use sessions and "
            "channels; loopback only.",
        ),
    ] = False,
    tls_cert: Annotated[
        str | None,
        typer.Option(
            metavar="FILE",
            show_default=False,
            help="A certificate with its chain, in PEM: serve https, not http.",
        ),
    ] = None,
    tls_key: Annotated[
        str | None, typer.Option(metavar="FILE", show_default=False, help="Its key, in PEM.")
    ] = None,
    http2: Annotated[
        bool,
        typer.Option("--http2", help="Speak HTTP/2 too. Experimental; needs TLS."),
    ] = False,
    allow_origin: Annotated[
        list[str] | None,
        typer.Option(
            metavar="ORIGIN",
            show_default=False,
            help="An origin whose pages may use this server, as https://example.org; repeatable.",
        ),
    ] = None,
    log_format: Annotated[
        Literal["text", "json"],
        typer.Option(envvar="TIDEGATE_LOG_FORMAT", help="Lines for people, or a JSON object each."),
    ] = "text",
    log_level: Annotated[
        Literal["debug", "info", "warning", "error"],
        typer.Option(envvar="TIDEGATE_LOG_LEVEL", help="From which level on something is logged."),
    ] = "info",
) -> None:
    """Run a server of sessions and channels until SIGINT or SIGTERM.

    They end its streams in good order. It says its URL on stdout when it can be reached, and what
    it notices on stderr. Sessions live in its memory, and so do channels, unless --data or --broker
    says where. Without a token it listens on loopback only, and channels need --token or --dev.
    """
    try:
        from tidegate import server  # noqa: PLC0415 - its packages are an extra
        from tidegate.server.logs import SparingHandler, log_to  # noqa: PLC0415
    except ModuleNotFoundError as error:
        name = (error.name or "").partition(".")[0]
        if name not in _OF_THE_EXTRA:
            raise
        raise MissingExtra(name, "server") from None
    # Before the settings, which may have something to say as well.
    log_to(SparingHandler(), log_format, log_level)
    flags = {
        "host": host,
        "port": port,
        "workers": workers,
        "event_ring_size": event_ring_size,
        "token": token and strip_file_artifacts(token),
        "dev": dev or None,
        "tls_cert": tls_cert,
        "tls_key": tls_key,
        "http2": http2 or None,
        "pid_file": pid_file,
        "allow_origins": tuple(allow_origin) if allow_origin else None,
    }
    given = {name: value for name, value in flags.items() if value is not None}
    if broker is not None and data is not None:
        raise CommandFailed("--broker and --data exclude each other; --data is a broker too", 2)
    try:
        configured = load_config(config, overrides={"gateway": {"broker": broker, "data": data}})
        settings = server.ServerSettings.from_config(configured, **given)
    except (ConfigError, ServeError) as error:
        raise CommandFailed(str(error), 2) from None
    try:
        status = server.serve(settings, announce=write_line)
    except ConfigError as error:
        raise CommandFailed(str(error), 2) from None
    except BrokerUnavailable as error:
        raise CommandFailed(str(error), _NOT_STARTED) from None
    raise typer.Exit(status)
