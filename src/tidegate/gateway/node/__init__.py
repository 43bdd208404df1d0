"""A gateway node: its channels, their caches, and the checks that find lost events.

`Node.subscribe` (`node`) starts a stream at its cursor. If many start at once, `joins` lets them
use the broker in turn. An event from the broker then takes this way:

1. `hub` holds the broker subscriptions, and passes the event to its channel in `local`.
2. `ring` checks that it continues the channel, caches it, and offers it to the live followers.
3. If it does not, `reader` reads the gap from history. It also reads for followers that are behind,
   who share the pages of `page_cache`.

No later event reveals a lost last notification, so `idle` chooses quiet channels whose heads the
node polls. `losses` detects that the broker has lost an event which this node acknowledged.

`lookback` finds the reauthorizations from before a subscribe, for requests that arrived earlier.
`snapshots` fetches a channel's state for a client that cannot resume. `metrics` reports counters.

`tidegate.gateway.subscription.follower` defines the terms, such as head, mark and join.
"""

from tidegate.gateway.node.node import STANDING_BY, Node

__all__ = ["STANDING_BY", "Node"]
