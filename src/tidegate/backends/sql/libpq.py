"""Applies libpq's rules for environment variables, service files, password files and TLS.

asyncpg follows only some of them, and an application on psycopg may rely on any.
"""

from __future__ import annotations

import getpass
import os
import re
import ssl
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from collections.abc import Mapping


TLS_OPTIONS: Final = (
    *("sslmode", "sslnegotiation", "sslrootcert", "sslcert", "sslkey", "sslpassword", "sslcrl"),
    *("ssl_min_protocol_version", "ssl_max_protocol_version"),
)
"""The TLS options that asyncpg accepts in a URL."""

FOLLOWED: Final = (
    *("host", "hostaddr", "port", "dbname", "user", "password", "passfile", "options"),
    *("service", "servicefile", "application_name", "target_session_attrs"),
    *("krbsrvname", "gsslib", "requiressl", "sslcertmode", "sslcrldir", *TLS_OPTIONS),
)
"""The libpq options that all of Tidegate's connections follow."""

IGNORED: Final = (
    *("channel_binding", "require_auth", "requirepeer", "gssencmode", "gssdelegation", "sslsni"),
    *("keepalives", "keepalives_count", "keepalives_idle", "keepalives_interval"),
    *("tcp_user_timeout", "load_balance_hosts", "min_protocol_version", "max_protocol_version"),
    *("fallback_application_name", "sslcompression", "sslkeylogfile", "client_encoding"),
    *("oauth_issuer", "oauth_client_id", "oauth_client_secret", "oauth_scope", "replication"),
    *("scram_client_key", "scram_server_key"),
)
"""The libpq options that asyncpg has no equivalent for."""

_VARIABLES: Final = {
    **{name: f"PG{name.replace('_', '').upper()}" for name in FOLLOWED if name != "sslpassword"},
    "dbname": "PGDATABASE",
    "application_name": "PGAPPNAME",
}
_UNKNOWN_TO_ASYNCPG: Final = ("service", "options", "hostaddr", "requiressl", "sslcertmode")
# libpq's default is compiled in. These are Debian's, Red Hat's, Alpine's and that of the source.
_SYSTEM_FOLDERS: Final = (
    *("/etc/postgresql-common", "/etc/sysconfig/pgsql", "/etc/postgresql", "/usr/local/pgsql/etc"),
)
_PASSWORD_FIELD: Final = re.compile(r"((?:\\.|[^:\\])*):")


def resolve_options(
    given: Mapping[str, str], *, like_asyncpg: bool = False, own_url: bool = False
) -> dict[str, str]:
    """Complete options from their service file, and then from the ``PG*`` variables.

    Args:
        given: the options of the URL.
        like_asyncpg: skip the variables that an application on asyncpg does not see.
        own_url: the URL is not that of an engine, so ``PGSERVICE`` may be meant for another server.

    Raises:
        ConnectionError: the service is undefined, or its definition is malformed.
    """
    defaults = {name: value for name, key in _VARIABLES.items() if (value := os.environ.get(key))}
    if like_asyncpg:
        defaults = {k: v for k, v in defaults.items() if k not in _UNKNOWN_TO_ASYNCPG}
        if defaults.get("sslrootcert") == "system":
            del defaults["sslrootcert"]
    if own_url and "host" in given and not _describes_host(defaults, given["host"]):
        defaults.pop("service", None)
    options = {**defaults, **given}
    if service := options.get("service"):
        options = {**defaults, **_read_service(service, options.get("servicefile")), **given}
    if options.pop("requiressl", "") == "1":
        options.setdefault("sslmode", "require")
    if options.get("sslrootcert") == "system" and options.get("sslmode") != "disable":
        options["sslmode"] = "verify-full"  # anyone can get a certificate from a public CA
    return {k: v for k, v in options.items() if v and k not in ("service", "servicefile")}


def _describes_host(defaults: Mapping[str, str], host: str) -> bool:
    """Return whether ``PGSERVICE`` names a valid service that is not on another host."""
    try:
        service = _read_service(defaults["service"], defaults.get("servicefile"))
    except KeyError, OSError:
        return False
    return service.get("host", service.get("hostaddr", host)) == host


def _read_service(name: str, file: str | None) -> dict[str, str]:
    configured = os.environ.get("PGSYSCONFDIR")
    paths = [Path(file) if file else _find_in_home(".pg_service.conf")]
    folders = [configured] if configured else _SYSTEM_FOLDERS
    paths += [Path(folder, "pg_service.conf") for folder in folders]
    for path in paths:
        if (options := _parse_service(path, name)) is not None:
            return options
    raise ConnectionError(
        f"the service {name!r} is not defined in {paths[0]} or {paths[1]}. Add a [{name}] "
        "section, or set PGSERVICEFILE to the file that has one. Save that file as UTF-8."
    )


def _parse_service(path: Path, name: str) -> dict[str, str] | None:
    """Unlike `configparser`, keep ``%`` as it is, and let a repeated section or key lose."""
    options: dict[str, str] | None = None
    for number, line in enumerate(map(str.strip, _read_lines(path)), 1):
        if line.startswith("["):
            if options is not None:
                break
            options = {} if line.startswith(f"[{name}]") else None
        elif options is not None and line and not line.startswith("#"):
            key, equals, value = line.partition("=")
            if not equals or key not in (*FOLLOWED, *IGNORED, "connect_timeout"):
                # The line is not quoted, because it may hold a password.
                raise ConnectionError(
                    f"line {number} of the service file {path} is invalid. Write a libpq option "
                    "and its value without spaces around the sign, as in dbname=shop."
                )
            options.setdefault(key, value)
    return options


def find_password(options: Mapping[str, str], host: str, port: str) -> str | None:
    """Return the password for a server from the password file, if only its owner can read that."""
    path = Path(options.get("passfile") or _find_in_home(".pgpass"))
    with suppress(OSError, KeyError):  # no file, or a user id without a name
        if path.stat().st_mode & 0o077:
            return None
        user = options.get("user") or getpass.getuser()
        wanted = host or "localhost", port or "5432", options.get("dbname") or user, user
        for line in _read_lines(path):
            fields = _PASSWORD_FIELD.findall(f"{line}:")
            values = [re.sub(r"\\(.)", r"\1", field) for field in fields]
            if len(fields) > 4 and all(
                fields[i] == "*" or values[i] == wanted[i] for i in range(4)
            ):
                return values[4]
    return None


class _Context(ssl.SSLContext):
    """Verifies the certificate against ``host``, even if the connection goes to ``hostaddr``."""

    host = ""

    def wrap_bio(self, *args: Any, **options: Any) -> ssl.SSLObject:
        if self.host:
            options["server_hostname"] = self.host
        return super().wrap_bio(*args, **options)


def create_tls_context(options: Mapping[str, str], host: str) -> ssl.SSLContext | None:
    """Return the context for an ``sslmode`` that requires TLS, and otherwise ``None``.

    Raises:
        OSError: a certificate or key is missing or invalid.
    """
    mode = options.get("sslmode")
    if mode not in ("require", "verify-ca", "verify-full") or host.startswith("/"):
        return None

    def find_file(option: str, default: str) -> Path:
        return Path(options.get(option) or _find_in_home(f".postgresql/{default}"))

    context = _Context(ssl.PROTOCOL_TLS_CLIENT)
    context.host = host
    context.check_hostname = mode == "verify-full"
    context.set_alpn_protocols(["postgresql"])
    if options.get("sslrootcert") == "system":
        context.load_default_certs()
    elif (root := find_file("sslrootcert", "root.crt")).exists():
        context.load_verify_locations(root)
        revoked = find_file("sslcrl", "root.crl")
        folder = options.get("sslcrldir")
        if revoked.exists() or folder:
            context.load_verify_locations(revoked if revoked.exists() else None, folder)
            context.verify_flags |= ssl.VERIFY_CRL_CHECK_CHAIN
    elif mode == "require":
        context.verify_mode = ssl.CERT_NONE
    else:
        raise FileNotFoundError(
            f"sslmode={mode} needs the root certificate {root}, which does not exist. Set "
            "sslrootcert to its file, or to system."
        )
    certificate = find_file("sslcert", "postgresql.crt")
    if options.get("sslcertmode") != "disable" and certificate.exists():
        key = find_file("sslkey", "postgresql.key")
        separate = key if "sslkey" in options or key.exists() else None
        context.load_cert_chain(certificate, separate, lambda: options.get("sslpassword", ""))
    if lowest := options.get("ssl_min_protocol_version"):
        context.minimum_version = _parse_tls_version(lowest)
    if highest := options.get("ssl_max_protocol_version"):
        context.maximum_version = _parse_tls_version(highest)
    return context


def _parse_tls_version(text: str) -> ssl.TLSVersion:
    for version in ssl.TLSVersion:
        if version.name.lower() == text.lower().replace(".", "_"):
            return version
    raise ConnectionError(f"the TLS version {text!r} is unknown. Use TLSv1.2 or TLSv1.3.")


def _find_in_home(name: str) -> Path:
    return Path(os.path.expanduser(f"~/{name}"))  # noqa: PTH111 - Path's raises without a home


def _read_lines(path: Path) -> list[str]:
    """Return no lines for a file that is missing or out of reach, as libpq does."""
    if not os.path.isfile(path):  # noqa: PTH113 - Path's raises in a closed folder
        return []
    return path.read_text("utf-8-sig", "replace").split("\n")
