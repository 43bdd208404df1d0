"""Decides whether the guarantee "Losing access" allows a disclosure.

A *mark* is an event with ``reauthorize=True``. A *disclosure* is an event of a team that was stored
after the mark of a member's removal, and that a request of that member has received.

The rules see only the facts of one disclosure. They do not know the seed's history or faults.
"""

import math
from dataclasses import dataclass
from enum import StrEnum


class Surface(StrEnum):
    """What serves the request."""

    GATEWAY = "gateway"  # the stream route of a plain `Gateway`
    ROUTE = "route"  # an application's own route, which returns an `EventStream`
    LIVE = "live"


class Stage(StrEnum):
    """What a request that had read the membership was doing when the broker stored the mark."""

    WRAPPER = "wrapper"  # in code around the application
    MIDDLEWARE = "middleware"  # in the application's middleware, or in the queue of logins
    LOGIN = "login"
    POSTPONED = "postponed"  # authorized, but the subscribe that succeeded had yet to start
    SUBSCRIBING = "subscribing"  # the node's subscribe to the mark's channel was in flight
    JOINING = "joining"  # the node had subscribed, and the response had not started
    OPEN = "open"  # the response had started


class Allowance(StrEnum):
    """An exception that the guarantee makes."""

    BEFORE_RESPONSE = "before the response"
    IN_WRAPPER = "loaded in a wrapper"
    NEVER_STORED = "relayed to a channel without history"
    OTHER_CHANNEL = "other channel"


REPAIR_SECONDS = 20
"""A node polls a quiet channel within about 10 s, and a stalled broker takes 4 s for each read."""


@dataclass(frozen=True, kw_only=True)
class Disclosure:
    """The facts of one disclosed event. Times are in seconds after the mark was stored.

    Attributes:
        received_at: when the client received the event.
        response_at: when the response started. It is negative for `Stage.OPEN`.
        left_history_at: when the mark left the history; 0 if its channel keeps no event.
        notified_at: when the mark's notification reached the node. ``None`` if it was lost, or if
            the node was not listening.
        is_lost: the broker dropped the mark's notification to the node.
        follows_loss: the broker dropped an earlier notification of the mark's channel, and the node
            had not read that event by the time of the mark.
        is_other_channel: the mark travelled on the user's own channel.
    """

    surface: Surface
    stage: Stage
    received_at: float
    response_at: float
    left_history_at: float = math.inf
    notified_at: float | None = None
    is_lost: bool = False
    follows_loss: bool = False
    is_other_channel: bool = False


def find_allowance(disclosure):
    """Return the exception that allows a disclosure, or ``None`` if it breaks the guarantee."""
    if disclosure.surface is Surface.LIVE:
        allowance = _find_live_allowance(disclosure)
    else:
        allowance = _find_plain_allowance(disclosure)
    if allowance is None and _has_overtaken_mark(disclosure):
        return Allowance.OTHER_CHANNEL
    return allowance


def _find_live_allowance(disclosure):
    if disclosure.stage is Stage.WRAPPER:
        return Allowance.IN_WRAPPER
    if disclosure.stage is Stage.OPEN:
        return None  # `Live` also ends a stream at a gap, so it needs no history here
    # `watch` and `publish` refuse such a channel, but a relay delivers what is already committed.
    if disclosure.left_history_at == 0:
        return Allowance.NEVER_STORED
    return None


def _find_plain_allowance(disclosure):
    if disclosure.stage is Stage.POSTPONED:
        return None  # the gateway's reference promises that such a stream checks its replay
    if disclosure.stage is not Stage.OPEN:
        return Allowance.BEFORE_RESPONSE
    return None


def _has_overtaken_mark(disclosure):
    """Return whether the event arrived while a mark on another channel was still on its way."""
    if not disclosure.is_other_channel:
        return False
    if disclosure.is_lost or disclosure.follows_loss:
        return disclosure.received_at <= REPAIR_SECONDS
    if disclosure.notified_at is None:
        return False  # the node subscribed after the mark, so the mark was never on its way
    return disclosure.received_at <= disclosure.notified_at
