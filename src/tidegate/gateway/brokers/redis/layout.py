"""Storage format 1: key names, encodings and the Lua scripts.

Every name starts with ``<prefix>{<tag>}:``, where the hash tag identifies the partition.

- ``meta:<channel>``: a hash with the format, epoch, head, last version and snapshot.
- ``history:<channel>``: a stream. An entry's ID is its position, ``<number>-<random part>``.
  Its fields are ``prev``, ``attributes`` (type, tags, version) and ``payload``, a JSON object
  whose ``data`` member holds the event's data byte for byte.
- ``idempotency:<channel>/<key>``: the result of the first publish with that key.
- ``checkpoints``: a hash with the store id in ``:store``, and each source's value.
- ``birth``: a hash with the server's ``run`` id, and the ``time`` since which it has every head.
- ``changes``: a stream that names the channels of each write of the last 10 seconds. Nodes read it
  to find lost notifications.
- ``events:<db>:<channel>``: the pub/sub channel, called topic here. A message has one value per
  line: format, epoch and prev, then ID, attributes and payload of each event. A message without
  events announces a new epoch.
"""

from __future__ import annotations

import itertools
import math
import struct
from binascii import crc32, crc_hqx
from functools import cache, lru_cache
from importlib.resources import files
from typing import TYPE_CHECKING, Final, NamedTuple

import msgspec

from tidegate.gateway.brokers.base import Publication
from tidegate.gateway.brokers.memory import keep_seconds
from tidegate.gateway.wire.position import NONE, pack, unpack

if TYPE_CHECKING:
    from collections.abc import Iterable

    from tidegate.backends.redis.client import RedisUrl
    from tidegate.gateway.brokers.base import HistoryPolicy


_SLOTS: Final = 16384
_CLUSTER_PARTITIONS: Final = 128
_MAX_TTL: Final = 100 * 365 * 86_400.0
_POSITION: Final = struct.Struct(">QI")
_ATTRIBUTES: Final = msgspec.json.Decoder(tuple[str, dict[str, str] | None, int | None])


class Partition(NamedTuple):
    """Channels whose keys share a hash slot, so that one script call can serve them all."""

    slot: int
    prefix: str
    topic_prefix: str

    @property
    def checkpoints(self) -> str:
        """The key of the store id and all checkpoints, which an eviction removes together."""
        return f"{self.prefix}checkpoints"

    @property
    def changes(self) -> str:
        """The key of the change log."""
        return f"{self.prefix}changes"

    @property
    def birth(self) -> str:
        """The key that a flush and `remove_history` delete."""
        return f"{self.prefix}birth"

    def channel_keys(self, channel: str) -> tuple[str, str]:
        """Return the keys of a channel's metadata and stream."""
        return f"{self.prefix}meta:{channel}", f"{self.prefix}history:{channel}"


class Layout:
    """Maps channels to partitions: 128 spread evenly over a Cluster's slots, otherwise one."""

    def __init__(self, url: RedisUrl) -> None:
        count = _CLUSTER_PARTITIONS if url.topology == "cluster" else 1
        by_range: dict[int, Partition] = {}
        for tag in itertools.count():
            slot = crc_hqx(b"%d" % tag, 0) % _SLOTS
            prefix = f"{url.prefix}{{{tag}}}:"
            # Pub/sub is shared by all databases of a server, hence the number in the topic.
            partition = Partition(slot, prefix, f"{prefix}events:{url.db}:")
            by_range.setdefault(slot * count // _SLOTS, partition)
            if len(by_range) == count:
                break
        self.partitions = list(by_range.values())
        self._count = count

    def locate(self, channel: str) -> Partition:
        """Return a channel's partition."""
        return self.partitions[crc32(channel.encode()) % self._count if self._count > 1 else 0]

    def group(self, channels: Iterable[str]) -> dict[Partition, list[str]]:
        """Group channels by partition."""
        groups: dict[Partition, list[str]] = {}
        for channel in channels:
            groups.setdefault(self.locate(channel), []).append(channel)
        return groups


@cache
def load_script(name: str) -> str:
    """Return the source of ``lua/<name>.lua`` with the common functions inserted."""
    folder = files(__package__) / "lua"
    shebang, _, body = (folder / f"{name}.lua").read_text("utf-8").partition("\n")
    return "\n".join([shebang, (folder / "common.lua").read_text("utf-8"), body])


@lru_cache(maxsize=4096)  # Each ID appears again as the next event's prev.
def to_position(stream_id: bytes) -> str:
    """Convert a stream ID to a position."""
    if not stream_id:
        return NONE
    number, random_part = stream_id.split(b"-")
    return pack(_POSITION.pack(int(number), int(random_part)))


def to_stream_id(position: str) -> bytes:
    """Convert a position to a stream ID that sorts the same way."""
    return b"%d-%d" % _POSITION.unpack(unpack(position)) if position else b""


@lru_cache(maxsize=256)
def encode_policy(policy: HistoryPolicy) -> bytes:
    """Encode a policy as JSON for the scripts, with durations in milliseconds."""
    keep = keep_seconds(policy)
    durations = {
        "ttl": policy.ttl,
        "idempotency_ttl": policy.idempotency_ttl,
        "keep": keep,
        "keep_state": max(keep, policy.snapshot_ttl),
    }
    values = {name: max(1, math.ceil(min(s, _MAX_TTL) * 1000)) for name, s in durations.items()}
    values["size"] = max(0, min(policy.size, 2**53))
    return msgspec.json.encode({name: str(value) for name, value in values.items()})


def decode_entry(
    epoch: str, stream_id: bytes, prev: bytes, attributes: bytes, payload: bytes
) -> Publication:
    """Decode a stored event."""
    type_, tags, version = _ATTRIBUTES.decode(attributes)
    return Publication(
        position=to_position(stream_id),
        prev=to_position(prev),
        epoch=epoch,
        type=type_,
        payload=payload,
        tags=tags,
        version=version,
    )


def decode_message(message: bytes) -> tuple[str, list[Publication]] | None:
    """Return the epoch and events of a pub/sub message, or `None` if it is not in format 1."""
    publications = []
    try:
        version, raw_epoch, prev, *lines = message.split(b"\n")
        epoch = raw_epoch.decode()
        for start in range(0, len(lines), 3):
            stream_id, attributes, payload = lines[start : start + 3]
            publications.append(decode_entry(epoch, stream_id, prev, attributes, payload))
            prev = stream_id
    except ValueError, struct.error, msgspec.DecodeError:
        return None
    return (epoch, publications) if version == b"1" else None
