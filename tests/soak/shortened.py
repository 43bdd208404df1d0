"""A copy of the package in which retentions pass and caches fill within minutes."""

import re
import shutil

from tests.support.servers import SOURCE

DAY = 40.0  # seconds
HOUR = 5.0  # for renewals and sweeps, which must be short beside a day
HISTORY_TTL = 20.0
SNAPSHOT_TTL = 60.0
CACHE_SIZE = 32

# A file, the start of the lines that assign a value, and the new value.
EDITS = [
    ("config/namespace.py", "SNAPSHOT_TTL: Final =", SNAPSHOT_TTL),
    ("config/namespace.py", "ttl: float =", HISTORY_TTL),
    ("config/namespace.py", "history_ttl: float =", HISTORY_TTL),
    ("config/namespace.py", "idempotency_ttl: float =", DAY),
    ("config/namespace.py", "idempotency_ttl: float | None =", DAY),
    ("config/sections.py", "snapshot_ttl: Annotated[float, duration()] =", SNAPSHOT_TTL),
    ("gateway/brokers/memory.py", "KEEP_SECONDS: Final =", DAY),
    ("gateway/brokers/redis/lua/common.lua", "local DEFAULT_KEEP_MS =", int(DAY * 1000)),
    ("gateway/brokers/redis/lua/common.lua", "local RENEWAL_MS =", int(HOUR * 1000)),
    ("gateway/brokers/nats/store.py", "RENEWAL: Final =", DAY / 4),
    ("gateway/brokers/nats/retention.py", "_SWEEP_INTERVAL: Final =", 25.0),
    ("gateway/brokers/sqlite/rows.py", "TOUCH_SECONDS: Final =", HOUR),
    ("gateway/brokers/postgres/reader.py", "_KNOWN_SECONDS: Final =", HOUR),
    ("gateway/brokers/postgres/sweep.py", "_MAX_BACKOFF: Final =", 1),
    ("backends/postgres/broker.sql", "keep float8 NOT NULL DEFAULT", DAY),
    ("gateway/node/local.py", "_KEEP_SECONDS: Final =", HOUR),
    ("events/outbox/relay/relay.py", "_JOURNAL_MARGIN: Final =", HOUR),
    ("events/outbox/log.py", "MIN_RETENTION: Final =", DAY),
    ("events/transports/jetstream/subscription.py", "_ATTEMPTS_TTL: Final =", DAY),
    ("_internal/activity.py", "MAX_SLEEP: Final =", 15.0),
    ("gateway/node/losses.py", "MAX_CHANNELS: Final =", 500),
    ("gateway/access/tokens.py", "_CACHE_SIZE: Final =", CACHE_SIZE),
    ("gateway/cluster/user_limit.py", "_MAX_USERS: Final =", CACHE_SIZE),
    ("gateway/brokers/sqlite/store.py", "_MAX_CACHED: Final =", 200),
    ("gateway/brokers/nats/store.py", "_CACHED_CHANNELS: Final =", 200),
    ("gateway/access/revocation.py", "_SIZE: Final =", 300),
    ("gateway/brokers/postgres/summary.py", "_HASHES: Final =", 256),
    ("backends/postgres/session.py", "_MAX_PREPARED: Final =", 8),
    ("live/pages/timing.py", "_MAX_PAGES: Final =", CACHE_SIZE),
    ("live/streams/poll_meter.py", "_MAX_CHANNELS: Final =", CACHE_SIZE),
    ("live/pages/requests.py", "_MAX_ADDRESSES: Final =", CACHE_SIZE),
]
LRU_CACHE = re.compile(r"lru_cache\((?:maxsize=)?\d+\)")


def copy_package(folder):
    """Put the copy into ``folder``, which then belongs on ``PYTHONPATH``."""
    package = folder / "tidegate"
    shutil.copytree(SOURCE / "tidegate", package, ignore=shutil.ignore_patterns("__pycache__"))
    for name, start, value in EDITS:
        path = package / name
        pattern = re.compile(rf"^( *{re.escape(start)}) .+$", re.MULTILINE)
        text, found = pattern.subn(rf"\1 {value}", path.read_text())
        assert found, f"{name} no longer has `{start}`. Update EDITS."
        path.write_text(text)
    for path in package.rglob("*.py"):
        path.write_text(LRU_CACHE.sub(f"lru_cache(maxsize={CACHE_SIZE})", path.read_text()))
