"""Prepares an asyncpg connection for a pooler in transaction mode, such as PgBouncer."""

from __future__ import annotations

from typing import Any


async def is_pooled(driver: Any) -> bool:
    """Detect a pooler by the made-up backend pid that it reports."""
    return bool(await driver.fetchval("SELECT pg_backend_pid()") != driver.get_server_pid())


async def load_array_types(driver: Any) -> None:
    """Make asyncpg look up the array types now, in a transaction that is rolled back.

    It turns off JIT for the session around its lookup. A pooler would pass that setting on to the
    application, and run the lookup in another session, where compiling it takes seconds.
    """
    await driver.execute("BEGIN")
    await driver.fetch(
        "SELECT NULL::bytea[], NULL::int2[], NULL::int4[], NULL::int8[], NULL::float8[]"
    )
    await driver.execute("ROLLBACK")
