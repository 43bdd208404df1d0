"""Warns when a refresh leaves something out that the application may have meant for its user."""

from __future__ import annotations

import logging
from functools import lru_cache
from typing import Final

from tidegate.gateway.publish.side_effects import find_origin
from tidegate.live.pages.requests import TrackedRequest

_LOG: Final = logging.getLogger("tidegate.live")


def note_plain_block(template_name: object) -> None:
    """Note a block without a request. That is usual in an email, but a refresh sends none."""
    tracked = find_origin()
    if isinstance(tracked, TrackedRequest) and tracked.is_refresh:
        _log_once(
            f"A refresh rendered a {{% live %}} block of the template {template_name!r:.80} "
            "without a request, so the block is plain HTML and follows no channel. If it is part "
            "of a page, pass the request to that template, and import Jinja macros `with context`."
        )


def note_discarded_message(route: str) -> None:
    """Note that a refresh which was not refused has queued a message for its user."""
    _log_once(
        f"A refresh of {route} queued a message for its user. The message was discarded, because "
        "every refresh would add another. Queue it only if the request has no header "
        "Tidegate-Refresh."
    )


@lru_cache(maxsize=1000)
def _log_once(problem: str) -> None:
    _LOG.warning("%s Logged once per process.", problem)
