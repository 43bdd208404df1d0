"""Cluster state in Redis: standalone, Sentinel or Cluster.

The ``v1`` in each key is the format version. Expiry uses the Redis clock.

- ``{cluster}:v1:nodes``: a hash of node id to ``EXPIRY JSON``.
- ``{cluster}:v1:inbox:NODE``: a list of messages.
- ``{cluster}:v1:secret``: the generated ticket key.
- ``{cluster}:v1:revocations``: a sorted set of ``KIND:ID``, scored by expiry.
- ``{cluster}:v1:revocation-times``: a hash of ``KIND:ID`` to ``REVOKED_AT LIFTED_BEFORE``.
- ``{cluster}:v1:revocation-log``: the latest additions, newest first, as
  ``NONCE EXPIRY REVOKED_AT LIFTED_BEFORE KIND:ID``.
- ``{presence-N}:v1``: one shard of presence; see `RedisPresence`.
"""

from __future__ import annotations

import secrets
import zlib
from collections import defaultdict
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import quote, unquote

import msgspec

from tidegate.backends.redis.router import RedisRouter, slot_of
from tidegate.gateway.cluster.base import (
    ClusterStores,
    Member,
    Membership,
    NodeInfo,
    PresencePage,
    Revocation,
)

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Iterable, Sequence

    from tidegate.backends.redis.client import RedisUrl


_SHARDS: Final = 16
_PAGE: Final = 1000

# Control data is small, and a full Redis must not prevent a revocation or a node's start.
_ALLOW_OOM: Final = "#!lua flags=allow-oom\n"

_HEARTBEAT: Final = f"""{_ALLOW_OOM}
local time = redis.call('TIME')
local now = time[1] + time[2] / 1e6
redis.call('HSET', KEYS[1], ARGV[1], (now + ARGV[2]) .. ' ' .. ARGV[3])
local nodes, live = redis.call('HGETALL', KEYS[1]), {{}}
for i = 1, #nodes, 2 do
  local expires, info = string.match(nodes[i + 1], '^(%S+) (.*)$')
  if tonumber(expires) > now then live[#live + 1] = info
  else redis.call('HDEL', KEYS[1], nodes[i]) end
end
return live
"""

_SEND: Final = f"""{_ALLOW_OOM}
for _, inbox in ipairs(KEYS) do
  redis.call('RPUSH', inbox, ARGV[1])
  redis.call('LTRIM', inbox, -10000, -1)
  redis.call('EXPIRE', inbox, 10)
end
"""

# The oldest secret wins, so a node that starts on an emptied Redis adopts that of the others.
_SHARE_SECRET: Final = f"""{_ALLOW_OOM}
local stored = redis.call('SET', KEYS[1], ARGV[1], 'NX', 'GET') or ARGV[1]
local theirs, ours = string.match(stored, '^created:(%d+)'), string.match(ARGV[1], '^created:(%d+)')
if not (theirs and ours and tonumber(ours) < tonumber(theirs)) then return stored end
redis.call('SET', KEYS[1], ARGV[1])
return ARGV[1]
"""

# Empty members keep the keys alive. If any key was lost, a new log forces a full load.
_OPEN_LOG: Final = f"""{_ALLOW_OOM}
if redis.call('EXISTS', KEYS[1], KEYS[2], KEYS[3]) < 3 then
  redis.call('HSET', KEYS[3], '', '')
  redis.call('ZADD', KEYS[1], 'inf', '')
  redis.call('DEL', KEYS[2])
  redis.call('LPUSH', KEYS[2], ARGV[1])
end
"""

# Implements Revocation.merge.
_REVOKE: Final = f"""{_OPEN_LOG}
local now, subject = redis.call('TIME')[1], ARGV[5]
for _, lapsed in ipairs(redis.call('ZRANGEBYSCORE', KEYS[1], '-inf', now)) do
  redis.call('ZREM', KEYS[1], lapsed)
  redis.call('HDEL', KEYS[3], lapsed)
end
local times = redis.call('ZSCORE', KEYS[1], subject) and redis.call('HGET', KEYS[3], subject)
local old_revoked, old_lifted = string.match(times or '0 0', '(%d+) (%d+)')
local revoked, lifted = math.max(old_revoked, ARGV[3]), math.max(old_lifted, ARGV[4])
local old_applies, new_applies = tonumber(old_revoked) >= lifted, tonumber(ARGV[3]) >= lifted
if old_applies == new_applies then redis.call('ZADD', KEYS[1], 'GT', ARGV[2], subject)
elseif new_applies then redis.call('ZADD', KEYS[1], ARGV[2], subject) end
redis.call('HSET', KEYS[3], subject, string.format('%d %d', revoked, lifted))
redis.call('LPUSH', KEYS[2], table.concat(ARGV, ' '))
redis.call('LTRIM', KEYS[2], 0, 999)
"""

_LOAD: Final = f"""{_ALLOW_OOM}
local page, rows = redis.call('ZSCAN', KEYS[1], ARGV[2], 'COUNT', {_PAGE}), {{}}
for i = 1, #page[2], 2 do
  local subject, expiry = page[2][i], page[2][i + 1]
  local times = redis.call('HGET', KEYS[3], subject) or '0 0'
  if subject ~= '' then rows[#rows + 1] = expiry .. ' ' .. times .. ' ' .. subject end
end
return {{page[1], rows}}
"""

_POLL: Final = f"""{_OPEN_LOG}
return redis.call('LRANGE', KEYS[2], 0, redis.call('LPOS', KEYS[2], ARGV[2]) or 0)
"""

_COUNT: Final = """
local key = KEYS[1]
local function count(prefix)
  return redis.call('ZLEXCOUNT', key, '[' .. prefix .. ',', '(' .. prefix .. '-')
end
"""

_UPDATE: Final = f"""{_COUNT}
local function set(row, present)
  if present then redis.call('ZADD', key, 0, row) else redis.call('ZREM', key, row) end
end
local owner, present, sizes = ARGV[1], ARGV[3] == '1', {{}}
for i = 4, #ARGV do
  local user_in_group, group, user = string.match(ARGV[i], '^(([^,]*),([^,]*))')
  set('m,' .. ARGV[i], present)
  set('o,' .. owner .. ',' .. ARGV[i], present)
  if user ~= '' then set('u,' .. user_in_group, present or count('m,' .. user_in_group) > 0) end
  sizes[i - 3] = count('m,' .. group)
end
local old = redis.call('ZRANGEBYLEX', key, '[v,' .. owner .. ',', '(v,' .. owner .. '-')[1] or false
local new = count('o,' .. owner) > 0 and 'v,' .. owner .. ',' .. ARGV[2]
if old then set(old, false) end
if new then set(new, true) end
return {{old, new, sizes}}
"""

_SIZES: Final = f"""{_COUNT}
local sizes = {{}}
for i, group in ipairs(ARGV) do sizes[i] = count('m,' .. group) end
return sizes
"""

_MEMBERS: Final = f"""{_COUNT}
local prefix, rows = 'm,' .. ARGV[1], {{}}
if ARGV[3] ~= '0' then
  rows = redis.call(
    'ZRANGEBYLEX', key, '(' .. prefix .. ',' .. ARGV[2], '(' .. prefix .. '-', 'LIMIT', 0, ARGV[3])
end
return {{rows, count(prefix), count('u,' .. ARGV[1])}}
"""


@asynccontextmanager
async def open_redis_stores(url: RedisUrl) -> AsyncIterator[ClusterStores]:
    """Open the stores on their own connections, so that they never delay a publish."""
    prefix = f"{url.prefix}{{cluster}}:v1:"
    shards = [f"{url.prefix}{{presence-{shard}}}:v1" for shard in range(_SHARDS)]
    router = RedisRouter(url, map(slot_of, [prefix, *shards]))
    try:
        await router.start()
        yield ClusterStores(
            RedisController(router, prefix),
            RedisPresence(router, shards),
            RedisRevocations(router, prefix),
        )
    finally:
        await router.close()


class RedisController:
    """A `Controller` with one list per node, which survives a dropped connection."""

    def __init__(self, router: RedisRouter, prefix: str) -> None:
        self._router = router
        self._nodes = f"{prefix}nodes"
        self._inbox = f"{prefix}inbox:"
        self._secret = f"{prefix}secret"

    async def heartbeat(self, node: NodeInfo, ttl: float) -> list[NodeInfo]:
        """See `Controller.heartbeat`."""
        info = msgspec.json.encode(node)
        live = await self._router.evaluate(_HEARTBEAT, [self._nodes], node.id, str(ttl), info)
        return [msgspec.json.decode(row, type=NodeInfo) for row in live]

    async def leave(self, node_id: str) -> None:
        """See `Controller.leave`."""
        await self._router.call("HDEL", self._nodes, node_id)

    async def send(self, node_ids: Sequence[str], message: bytes) -> None:
        """See `Controller.send`."""
        if keys := [self._inbox + node_id for node_id in node_ids]:
            await self._router.evaluate(_SEND, keys, message, write=True)

    async def receive(self, node_id: str) -> list[bytes]:
        """See `Controller.receive`."""
        key = self._inbox + node_id
        popped = await self._router.call_blocking(slot_of(key), 2, "BLPOP", key, 2)
        return [popped[1]] if popped else []

    async def share_secret(self, proposal: bytes) -> bytes:
        """See `Controller.share_secret`."""
        return bytes(await self._router.evaluate(_SHARE_SECRET, [self._secret], proposal))


class RedisRevocations:
    """A `SharedRevocationStore`. A poll reads the log back to the last entry it has seen."""

    def __init__(self, router: RedisRouter, prefix: str) -> None:
        self._router = router
        self._keys = f"{prefix}revocations", f"{prefix}revocation-log", f"{prefix}revocation-times"
        self._seen = b""

    async def add_revocation(self, revocation: Revocation) -> None:
        """See `RevocationStore.add_revocation`."""
        kind, name, *times = revocation
        await self._run(_REVOKE, *map(str, times), f"{kind}:{name}")

    async def load_revocations(self) -> list[Revocation]:
        """See `RevocationStore.load_revocations`."""
        found: list[Revocation] = []
        cursor = b"0"
        while True:
            cursor, rows = await self._run(_LOAD, cursor)
            found += map(_parse_revocation, rows)
            if cursor == b"0":
                return found

    async def poll_revocations(self) -> list[Revocation] | None:
        """See `SharedRevocationStore.poll_revocations`."""
        # The rows run from the newest entry back to the entry that was seen. If the log lacks that
        # entry, as on the first poll or after it was trimmed or lost, there is only the newest.
        rows = await self._run(_POLL, self._seen)
        seen = self._seen
        self._seen = rows[0]
        if rows[-1] != seen:
            return None
        return [_parse_revocation(row.partition(b" ")[2]) for row in rows[:-1]]

    async def _run(self, script: str, *args: str | bytes) -> Any:
        return await self._router.evaluate(script, self._keys, secrets.token_hex(8), *args)


def _parse_revocation(row: bytes) -> Revocation:
    until, revoked_at, lifted_before, subject = row.decode().split(" ", 3)
    kind, _, name = subject.partition(":")
    return Revocation(kind, name, float(until), int(revoked_at), int(lifted_before))


class RedisPresence:
    """A `PresenceStore`, sharded by group.

    A shard is a single sorted set in lexicographic order, so eviction, failover and slot migration
    cannot separate its indexes, and a count takes O(log n). Its rows, with percent-encoded names:

    - ``m,GROUP,USER,STREAM``: a member.
    - ``u,GROUP,USER``: a distinct user.
    - ``o,NODE,GROUP,USER,STREAM``: the members by owner.
    - ``v,NODE,NONCE``: replaced on every update. An unexpected value reveals a lost write.

    ``-`` follows ``,`` in ASCII, so it ends the range of a prefix.
    """

    def __init__(self, router: RedisRouter, keys: Sequence[str]) -> None:
        self._router = router
        self._keys = keys
        self._versions: dict[tuple[str, str], bytes] = {}  # the last ``v`` row, by shard and owner
        self._damaged: set[str] = set()  # the owners with an unexpected row since the last audit

    async def update(
        self, owner: str, entries: Sequence[Membership], *, present: bool
    ) -> list[int]:
        """See `PresenceStore.update`."""
        rows = [f"{quote(group)},{member.key}" for group, member in entries]
        sizes: dict[int, int] = {}
        for key, indexes in self._partition(entry.group for entry in entries).items():
            args = (
                owner,
                secrets.token_hex(8),
                str(int(present)),
                *(rows[index] for index in indexes),
            )
            old, new, counts = await self._router.evaluate(_UPDATE, [key], *args, write=True)
            self._track_version(key, owner, old, new)
            sizes.update(zip(indexes, counts, strict=True))
        return [sizes[index] for index in range(len(entries))]

    async def sizes(self, groups: Sequence[str]) -> list[int]:
        """See `PresenceStore.sizes`."""
        sizes: dict[int, int] = {}
        for key, indexes in self._partition(groups).items():
            names = [quote(groups[index]) for index in indexes]
            counts = await self._router.evaluate(_SIZES, [key], *names)
            sizes.update(zip(indexes, counts, strict=True))
        return [sizes[index] for index in range(len(groups))]

    async def page(self, group: str, after: str, limit: int) -> PresencePage:
        """See `PresenceStore.page`."""
        (key,) = self._partition([group])
        rows, count, users = await self._router.evaluate(
            _MEMBERS, [key], quote(group), after, limit
        )
        return PresencePage(
            [Member.from_key(row.decode().split(",", 2)[2]) for row in rows], count, users
        )

    async def owned_by(self, owner: str) -> list[Membership]:
        """See `PresenceStore.owned_by`."""
        found = []
        for key in self._keys:
            async for row in self._scan(key, f"o,{owner}"):
                _, _, group, member = row.decode().split(",", 3)
                found.append(Membership(unquote(group), Member.from_key(member)))
        return found

    async def audit(self, owner: str) -> tuple[bool, set[str]]:
        """See `PresenceStore.audit`."""
        owners: set[str] = set()
        for key in self._keys:
            versions = {row.decode().split(",")[1]: row async for row in self._scan(key, "v")}
            self._track_version(key, owner, versions.get(owner), versions.get(owner))
            owners.update(versions)
        damaged = self._damaged
        self._damaged = set()
        return owner not in damaged, owners

    async def _scan(self, key: str, prefix: str) -> AsyncIterator[bytes]:
        after = f"{prefix},".encode()
        while True:
            rows = await self._router.call(
                "ZRANGEBYLEX", key, b"(" + after, f"({prefix}-", "LIMIT", 0, _PAGE
            )
            for row in rows:
                yield row
            if len(rows) < _PAGE:
                return
            after = rows[-1]

    def _track_version(self, key: str, owner: str, old: bytes | None, new: bytes | None) -> None:
        # Every update replaces the row. If the row is not the last that this node saw, then a write
        # or its reply was lost, or another node has changed the owner's entries.
        if self._versions.pop((key, owner), None) != old:
            self._damaged.add(owner)
        if new is not None:
            self._versions[key, owner] = new

    def _partition(self, groups: Iterable[str]) -> dict[str, list[int]]:
        indexes = defaultdict(list)
        for index, group in enumerate(groups):
            indexes[self._keys[zlib.crc32(group.encode()) % _SHARDS]].append(index)
        return indexes
