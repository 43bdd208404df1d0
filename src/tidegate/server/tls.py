"""TLS configuration, validated before the port is bound."""

from __future__ import annotations

import ssl
from typing import TYPE_CHECKING, Any

from tidegate._internal.extras import needs_extra
from tidegate.errors import ServeError

if TYPE_CHECKING:
    from tidegate.server.settings import ServerSettings


def tls_options(settings: ServerSettings) -> dict[str, Any]:
    """Return uvicorn's TLS and HTTP/2 options, which are empty without a certificate.

    Raises:
        MissingExtra: HTTP/2 is enabled but zttp is not installed.
        ServeError: the certificate or key cannot be loaded.
    """
    if settings.tls_cert is None:
        return {}
    try:
        # An empty password prevents an interactive prompt for an encrypted key.
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(
            settings.tls_cert, settings.tls_key, password=""
        )
    except OSError as error:  # includes ssl.SSLError
        raise ServeError(
            f"--tls-cert {settings.tls_cert!a} and --tls-key {settings.tls_key!a} cannot be used: "
            f"{error.strerror or error}; give a certificate in PEM and its key without a password"
        ) from None
    options: dict[str, Any] = {
        "ssl_certfile": settings.tls_cert,
        "ssl_keyfile": settings.tls_key,
    }
    if settings.http2:
        with needs_extra("http2", "zttp"):
            from tidegate.stream._uvicorn.http2 import TlsProtocol  # noqa: PLC0415 - optional extra
        options["http"] = TlsProtocol
    return options
