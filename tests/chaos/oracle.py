"""The guarantee, as rules that compare what was received with what was committed. No I/O."""

from collections import Counter, defaultdict
from enum import IntEnum


class Loss(IntEnum):
    """The data that a fault costs the broker, which determines what clients may see."""

    NONE = 0
    """No client may receive a resync."""
    TAIL = 1
    """The latest writes are lost. Every client must still receive every committed event, and one
    that was offline throughout must be able to resume from its cursor."""
    ANY = 2
    """Data is deleted. A resync may replace events."""


class Violation(AssertionError):
    """The guarantee was broken. The message starts with the kind of violation."""


class Reader:
    """One client's progress in one channel, whose events are numbered from 1."""

    def __init__(self):
        self.last = 0
        self.highest = 0
        self.after_resync = False
        self.moved_in_round = self.resynced_in_round = False
        self.skipped = set()
        self.places = {}
        self.rewound = set()


class Oracle:
    """Judges one round of faults at a time.

    The truth is the application's table or, for the ``direct`` channels, the acknowledgements.
    """

    def __init__(self, subscriptions, groups, direct):
        self.direct = direct
        self.numbers = defaultdict(dict)
        self.totals = Counter()
        self.resyncs = Counter()
        self.loss, self.offline, self.stopped = Loss.NONE, (), ()
        self._acknowledged_by = {}
        self._committed = set()
        self._for_workers = set()
        self._rejected = set()
        self._gaps = defaultdict(set)  # the numbers of each channel's rejected events
        self._handled = {group: set() for group in groups}
        self._readers = {
            (client, channel): Reader()
            for client, channels in enumerate(subscriptions)
            for channel in channels
        }

    def start_round(self, loss, offline, stopped):
        """Set the rules for the following observations.

        Args:
            loss: the worst loss of the round.
            offline: the clients that were offline from before its first fault until after its last.
            stopped: the nodes that stopped in it, and so cannot report lost direct publishes.
        """
        self.loss, self.offline, self.stopped = loss, offline, stopped
        for reader in self._readers.values():
            reader.moved_in_round = reader.resynced_in_round = False

    def expect(self, channel, event_id, node=None, *, handled=True, rejected=False):
        """Append an event to a channel's truth.

        Args:
            channel: a relayed or direct channel.
            event_id: the same in all of the event's channels.
            node: the node that acknowledged a direct publish.
            handled: whether it also goes to the workers, which those of `Live` do not.
            rejected: whether the gateway rejects it, so that a resync must take its place.
        """
        number = self.numbers[channel][event_id] = len(self.numbers[channel]) + 1
        if channel in self.direct:
            self._acknowledged_by[channel, number] = node
            self.totals["published directly"] += 1
        else:
            self._committed.add(event_id)
            self.totals["committed"] = len(self._committed)
            if handled:
                self._for_workers.add(event_id)
            if rejected:
                self._rejected.add(event_id)
                self._gaps[channel].add(number)
                self.totals["rejected"] = len(self._rejected)

    def check_resync(self, client, channel, reason, *place):
        reader, direct = self._readers[client, channel], channel in self.direct
        if reason == "event_lost" and self._accept_gap(reader, self._gaps[channel]):
            return
        # After it has resumed, a client can get lost events from a node's cache, and then a rewind.
        may_be_ahead = reader.moved_in_round and reason == "history_rewound"
        must_resume = client in self.offline and not may_be_ahead
        if self.loss is Loss.NONE or (must_resume and not self._may_replace(channel)):
            raise Violation(
                f"needless resync: client {client}, {channel}: {reason} at {place}, after event "
                f"{reader.last} of {len(self.numbers[channel])}, with the rejected events "
                f"{sorted(self._gaps[channel])[-10:]}"
            )
        self.resyncs[f"{reason} ({'direct' if direct else 'relayed'})"] += 1
        reader.after_resync = reader.resynced_in_round = True
        reader.skipped.clear()
        if reason in {"history_rewound", "epoch_reset"}:
            # The relay resends at new positions. A direct publish has only one.
            reader.rewound |= {key for key, at in reader.places.items() if not direct or at > place}

    def _accept_gap(self, reader, gaps):
        """Return whether a rejected event explains an ``event_lost``. It excuses no other event."""
        if reader.last + 1 in gaps:
            reader.last += 1
            reader.highest, reader.moved_in_round = max(reader.last, reader.highest), True
            return True
        if reader.after_resync and self.loss is Loss.ANY:
            return bool(gaps)  # The resync may have replaced the events before it.
        # A replay can start with any gap that the client has passed.
        return reader.after_resync and any(number <= reader.highest for number in gaps)

    def check_event(self, client, channel, event_id, *place):
        reader, direct = self._readers[client, channel], channel in self.direct
        number = self.numbers[channel].get(event_id)

        def violation(kind):
            event = f"event {number} ({event_id} at {place}) after {reader.last}"
            return Violation(f"{kind}: client {client}, {channel}: {event}")

        repeated = event_id in reader.places
        if repeated and event_id not in reader.rewound:
            raise violation("unannounced duplicate")
        self.totals["replayed after a resync" if repeated else "delivered"] += 1
        reader.rewound.discard(event_id)
        reader.places[event_id] = place
        if number is None:
            if direct:
                return  # A publish that failed may have been stored.
            raise violation("uncommitted event")
        if event_id in self._rejected:
            raise violation("rejected event")
        if reader.after_resync:
            if number > reader.highest + 1 and not self._may_replace(channel):
                raise violation("resync instead of repair")
        elif number <= reader.last:
            raise violation("disorder")
        elif number > reader.last + 1:
            if not direct or self.loss is Loss.NONE:
                raise violation("silent gap or disorder")
            # The resync for a lost direct publish need not be in its place: it can precede a replay
            # of the surviving events, or follow another node's publishes.
            if not reader.resynced_in_round:
                reader.skipped.update(range(reader.last + 1, number))
        reader.last, reader.highest = number, max(number, reader.highest)
        reader.after_resync, reader.moved_in_round = False, True

    def check_handled(self, group, event_id):
        if event_id not in self._for_workers:
            raise Violation(f"uncommitted event: group {group} handled {event_id}")
        self.totals["handled again" if event_id in self._handled[group] else "handled"] += 1
        self._handled[group].add(event_id)

    def _may_replace(self, channel):
        return self.loss is Loss.ANY or channel in self.direct

    def find_outstanding(self, *, final):
        """Describe what has yet to arrive. If ``final``, nothing excuses a channel's last event."""
        for (client, channel), reader in self._readers.items():
            head = len(self.numbers[channel])
            if self.loss:
                reader.skipped = self._drop_unreportable(channel, reader.skipped)
            missing = set(range(reader.last + 1, head + 1))
            if self.loss and not final:
                replaced = reader.resynced_in_round and self._may_replace(channel)
                missing = set() if replaced else self._drop_unreportable(channel, missing)
            if lacking := sorted(missing | reader.skipped):
                yield f"silent gap: client {client}, {channel}: lacks {lacking[:5]} of {head}"
        for group, handled in self._handled.items():
            if missed := sorted(self._for_workers - handled):
                yield f"missed by a worker: group {group} lacks {len(missed)}: {missed[:5]}"

    def find_unsettled_rows(self, counts):
        """Describe the outbox's rows by status, unless they are one dead row per rejected event."""
        if Counter(counts) != Counter(dead=len(self._rejected)):
            yield f"unsettled outbox: {counts} after {len(self._rejected)} rejected events"

    def _drop_unreportable(self, channel, numbers):
        return {n for n in numbers if self._acknowledged_by.get((channel, n)) not in self.stopped}
