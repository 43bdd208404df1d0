"""A relay target in memory, whose partitions a test can restore, disconnect or make refuse."""

import json
from copy import deepcopy
from dataclasses import dataclass, field
from uuid import uuid4

from tests.support.servers import eventually
from tidegate.checkpoints import Checkpoint, partition_of
from tidegate.events import TransportUnavailable
from tidegate.events.transports import Capabilities
from tidegate.events.transports.relay_target import RelayTarget


@dataclass
class Shard:
    checkpoint: Checkpoint = field(default_factory=lambda: Checkpoint(uuid4().hex))
    histories: dict = field(default_factory=dict)  # by channel: event numbers and "gap"
    idempotency_keys: set = field(default_factory=set)
    is_reachable: bool = True


class ShardedTarget(RelayTarget):
    """A `live` transport for `live_bus`. Of two shards, the first has channel d, the second a.

    Attributes:
        refusals: by event number or "gap", the errors of its next appends.
        standbys: the reasons for which it was told to refuse clients.
    """

    name = "live"
    capabilities = Capabilities(durable=True, ordered=True, publish_only=True)
    has_channels = True

    def __init__(self, shards=1):
        self.shards = [Shard() for _ in range(shards)]
        self.refusals = {}
        self.standbys = []

    def back_up(self):
        return deepcopy(self.shards)

    def history(self, channel="a"):
        return self._find_shard(channel).histories.get(channel, [])

    async def until_history(self, expected, channel="a"):
        await eventually(lambda: len(self.history(channel)) >= len(expected))
        assert self.history(channel) == expected

    async def start(self):
        pass

    async def stop(self, _timeout):
        pass

    async def publish(self, _frames):
        raise AssertionError("a relay calls append")

    def resolve_channels(self, frame, templates):
        data = json.loads(frame.body)
        return tuple(dict.fromkeys(template.format_map(data) for template in templates))

    async def identify(self):
        return self.shards[0].checkpoint.store

    def stand_by(self, reason):
        if reason is not None:
            self.standbys.append(reason)

    async def read_checkpoints(self, _source):
        return [shard.checkpoint if shard.is_reachable else None for shard in self.shards]

    async def append(self, _source, appends):
        return [self._append(append) for append in appends]

    def _append(self, append):
        if append.expected is None:
            return self._store(append.items)
        shard = self.shards[append.partition]
        if not shard.is_reachable or shard.checkpoint != append.expected:
            return [TransportUnavailable("the checkpoint does not match")] * len(append.items)
        errors = self._store(append.items)
        if not any(errors):
            shard.checkpoint = Checkpoint(shard.checkpoint.store, append.value)
        return errors

    def _store(self, entries):
        failed_channels = set()
        errors = []
        for entry in entries:
            if entry.channel in failed_channels:
                error = TransportUnavailable("an earlier event of its channel failed")
            elif error := self._store_entry(entry):
                failed_channels.add(entry.channel)
            errors.append(error)
        return errors

    def _store_entry(self, entry):
        value = "gap" if entry.frame is None else json.loads(entry.frame.body)["n"]
        if self.refusals.get(value):
            return self.refusals[value].pop(0)
        shard = self._find_shard(entry.channel)
        key = entry.channel, entry.gap_id or entry.frame.envelope.id
        if key not in shard.idempotency_keys:
            shard.idempotency_keys.add(key)
            shard.histories.setdefault(entry.channel, []).append(value)
        return None

    def _find_shard(self, channel):
        return self.shards[partition_of(channel, len(self.shards))]
