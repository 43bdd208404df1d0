"""Finds out whether Redis would accept a large value.

Redis closes the connection on a value above its limits, usually before its error can be read. That
looks like an outage, so the limits are checked first.
"""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, Final

from redis.exceptions import ResponseError

if TYPE_CHECKING:
    from tidegate.backends.redis.connection import PipelinedConnection


SAFE_BYTES: Final = 1024 * 1024 - 2
"""Every Redis accepts this size: no limit can be set below 1 MiB, and CRLF follows a value."""

_OVERHEAD: Final = {"proto-max-bulk-len": 0, "client-query-buffer-limit": 2}


async def describe_oversize(connection: PipelinedConnection, key: str, size: int) -> str | None:
    """Return why the server of ``key`` would refuse a value, or ``None`` if no limit is known."""
    exceeded = []
    with suppress(ResponseError):  # managed services and ACLs deny CONFIG
        reply = await connection.call("CONFIG", "GET", *_OVERHEAD)
        limits = dict(zip(reply[::2], reply[1::2], strict=True))
        exceeded = [
            name
            for name, extra in _OVERHEAD.items()
            if size + extra > int(limits.get(name.encode(), size + extra))
        ]
    if not exceeded:
        try:  # Redis checks the offset against proto-max-bulk-len before it looks at the key.
            await connection.call("GETBIT", key, 8 * size - 1)
        except ResponseError as error:
            exceeded = ["proto-max-bulk-len"] if "bit offset" in str(error) else []
    if not exceeded:
        return None
    return f"An event of {size} bytes is too large for Redis. Raise its {' and '.join(exceeded)}."
