"""The time since which a history file has recorded every event; see `Broker`."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    import sqlite3

# Versioned by name, so that the file's schema version stays. Clearing it changes its store id.
_CREATE: Final = "CREATE TABLE IF NOT EXISTS birth_v1 (store TEXT NOT NULL, time REAL NOT NULL)"
_EXISTS: Final = "SELECT 1 FROM sqlite_master WHERE name = 'birth_v1'"
_SELECT: Final = "SELECT time FROM birth_v1 JOIN checkpoints_v1 ON source = '' AND value = store"


def read_birth(connection: sqlite3.Connection) -> float | None:
    """Return the Unix time that `write_birth` has stored for the file's current contents."""
    if not connection.execute(_EXISTS).fetchall():
        return None
    rows = connection.execute(_SELECT).fetchall()
    return rows[0][0] if rows else None


def write_birth(connection: sqlite3.Connection, store: str, now: float) -> None:
    """Replace the birth. Call it in a transaction."""
    connection.execute(_CREATE)
    connection.execute("DELETE FROM birth_v1")
    connection.execute("INSERT INTO birth_v1 VALUES (?, ?)", (store, now))
