"""Feature negotiation through ``GET /capabilities``."""

from __future__ import annotations

import logging
from typing import Any

import msgspec

FEATURE = "slow_client_warning"
"""Advertised by servers that support ``?maxQueued``. Others silently ignore the parameter."""

_log = logging.getLogger("tidegate.client")


def negotiated_max_queued(max_queued: int, status: int, body: bytes) -> int | None:
    """Return `max_queued` if the server supports it; otherwise log a warning and return ``None``.

    The expected body is ``{"features": […], "limits": {"maxQueued": [low, high]}}``.

    Raises:
        ValueError: `max_queued` is outside the server's range.
    """
    payload = _json(body) if status == 200 else None
    features, limits = _get(payload, "features"), _get(payload, "limits")
    if not isinstance(features, list) or FEATURE not in features:
        why = f"the server does not list {FEATURE} among its capabilities (status {status})"
    else:
        match _get(limits, "maxQueued"):
            case [int(low), int(high)]:
                if not low <= max_queued <= high:
                    raise ValueError(
                        f"max_queued must be {low} to {high} on this server, not {max_queued}"
                    )
                return max_queued
            case _:
                why = "the server advertises no limits for it"
    _log.warning("max_queued=%d is not sent: %s", max_queued, why)
    return None


def _json(body: bytes) -> object:
    try:
        return msgspec.json.decode(body)
    except (msgspec.MsgspecError, ValueError, RecursionError):
        return None


def _get(value: object, key: str) -> Any:
    return value.get(key) if isinstance(value, dict) else None
