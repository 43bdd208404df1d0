"""The payload of a commit's notification, which spares uninterested nodes their read.

Every user of a database can listen, so it has short hashes in place of channel names. Earlier
releases ignore the payload, and send an empty one.
"""

from __future__ import annotations

import zlib
from typing import TYPE_CHECKING, Final

import msgspec

if TYPE_CHECKING:
    from tidegate.gateway.brokers.postgres.rows import Commit


_HASHES: Final = 2**14
_MAX_LISTED: Final = 1000
"""Fits PostgreSQL's limit of 8,000 bytes."""


class Summary(msgspec.Struct, array_like=True):
    """The events after ``previous``, up to ``last``, are all in channels with these hashes.

    ``server`` identifies the event table, since brokers in other schemas notify too.
    """

    server: str
    previous: int
    last: int
    hashes: set[int]


_decode: Final = msgspec.json.Decoder(Summary).decode


def hash_channel(channel: str) -> int:
    """Return a channel's value in `Summary.hashes`."""
    return zlib.crc32(channel.encode(errors="replace")) % _HASHES


def encode_summary(server: str, commit: Commit) -> str:
    """Return a commit's payload, which is empty if it has too many channels."""
    hashes = {hash_channel(row[1]) for row in commit.rows}
    if len(hashes) > _MAX_LISTED:
        return ""
    return msgspec.json.encode(Summary(server, commit.previous, commit.last, hashes)).decode()


def decode_summary(payload: str) -> Summary | None:
    """Return ``None`` for any other payload."""
    try:
        return _decode(payload)
    except msgspec.DecodeError:
        return None
