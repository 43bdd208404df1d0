"""One ordered, resumable stream of events in one process.

Start with ``channel.py``. A published event enters the ring, and the backlog of each subscription.

===================  ========================================================================
Module               Part
===================  ========================================================================
``channel.py``       `Channel`: the order of events, their fan-out, and closing
``handoff.py``       The queue that carries events from threads to the event loop
``overrides.py``     Keeps that order around a subclass's `publish` and `close`
``lifecycle.py``     The internal interface for sessions and drains
``ring.py``          The history. ``budget.py`` limits all histories of a process
``replay.py``        What a resuming subscriber receives
``subscription.py``  One subscriber's state, and its consumer's handle
``backlog.py``       Its unread frames. ``watermarks.py`` decides when to warn
``event.py``         An event and its JSON. ``frames.py`` builds the control frames
===================  ========================================================================

``names.py`` and ``options.py`` validate arguments. ``diagnostics.py`` reports problems, and
``statistics.py`` has the counters.
"""

from tidegate.channel.budget import MemoryBudget, history_budget
from tidegate.channel.channel import Channel
from tidegate.channel.diagnostics import DiagnosticCallback, DiagnosticKind
from tidegate.channel.event import ChannelEvent
from tidegate.channel.names import RESERVED_TYPES, is_event_type
from tidegate.channel.statistics import ChannelStatistics, SubscriptionStatistics
from tidegate.channel.subscription import ChannelSubscription

__all__ = [
    "RESERVED_TYPES",
    "Channel",
    "ChannelEvent",
    "ChannelStatistics",
    "ChannelSubscription",
    "DiagnosticCallback",
    "DiagnosticKind",
    "MemoryBudget",
    "SubscriptionStatistics",
    "history_budget",
    "is_event_type",
]
