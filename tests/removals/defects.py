"""Defects to plant in Tidegate, which show that the simulation can fail."""

from unittest.mock import patch

from tidegate.gateway.node.local import LocalChannel
from tidegate.gateway.node.ring import ChannelRing
from tidegate.live.streams.source import AuthorizedSource


def ignore(*args, **kwargs):
    return None


async def find_nothing(*args):
    return False


async def find_always(*args):
    return True


DEFECTS = {
    # `Live` does not search the history for a mark from before the node's subscribe.
    "history_search": patch.object(AuthorizedSource, "_may_outdate", find_nothing),
    # A mark that reaches a node ends no stream.
    "live_mark": patch.object(ChannelRing, "_reauthorize", ignore),
    # A stream whose subscribe was postponed does not look for a mark in its replay.
    "replay_check": patch.object(LocalChannel, "_may_reauthorize", ignore),
    # `Live` counts from the login, and not from the arrival before the middleware.
    "early_arrival": patch("tidegate.live.asgi.requests.note_arrival", ignore),
    # A node keeps a stream open after lost events, although one of them may be a mark.
    "end_at_gap": patch.object(ChannelRing, "_reauthorize_at_gap", ignore),
    # `Live` ends every stream as it opens. That discloses nothing, but no client gets in.
    "admission": patch.object(AuthorizedSource, "_is_outdated", find_always),
}
