"""The ``tidegate outbox`` commands that messages advise, ready to paste into a shell."""

from __future__ import annotations

import re
import shlex
from typing import TYPE_CHECKING, Final

import sqlalchemy as sa

if TYPE_CHECKING:
    from tidegate.backends.sql.database import Database


# The URL options that choose the server and verify it. Any other option may hold a secret.
_PUBLIC_OPTION: Final = re.compile(
    r"(host|hostaddr|port|user|dbname|service|passfile|target_session_attrs|unix_socket"
    r"|read_default_file|ssl|ssl_?(mode|rootcert|ca|cert|key|verify_cert|verify_identity))=.*"
    r"|options=-c ?search_path=\S+"
)


def format_command(database: Database, *arguments: str) -> str:
    """Return a command for this outbox in backticks, followed by what its URL omits."""
    url = database.url
    omitted = ["password"] if url.password else []
    if database.dialect == "sqlite":
        text = f"sqlite:///{database.name}"  # absolute, for a shell in another directory
    else:
        query = {}
        for name, values in url.normalized_query.items():
            if all(_PUBLIC_OPTION.fullmatch(f"{name}={value}") for value in values):
                query[name] = values
            else:
                omitted.append(name)
        public = sa.URL.create(
            url.drivername, url.username, None, url.host, url.port, url.database, query
        )
        text = public.render_as_string()
    words = ["tidegate", "outbox", *arguments, "--url", text]
    if database.schema is not None:
        words += ["--schema", database.schema]
    command = f"`{shlex.join(words)}`"
    return f"{command} (add your {' and '.join(omitted)} to that URL)" if omitted else command
