"""Looks up the optional features that a broker declares in `BrokerCapabilities`.

A wrapper often passes on the capabilities of the broker inside it, but not its optional methods.
So a declared feature is used only if the broker itself implements it. A custom broker's
capabilities may also be of its own class, which lacks the optional fields.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final, Literal

from tidegate.checkpoints import CheckpointStore
from tidegate.gateway.brokers.base import ChangeLog

if TYPE_CHECKING:
    from tidegate.gateway.brokers.base import Broker


_log = logging.getLogger("tidegate.gateway")


type Feature = Literal[
    "finds_channels", "measures_quiet", "has_cluster_stores", "keeps_checkpoints", "lists_changes"
]

_METHODS: Final[dict[Feature, str]] = {
    "finds_channels": "has_channel",
    "measures_quiet": "measure_quiet",
    "has_cluster_stores": "open_cluster_stores",
}
_BASES: Final[dict[Feature, type]] = {
    "keeps_checkpoints": CheckpointStore,
    "lists_changes": ChangeLog,
}
"""Methods are not enough for these. A wrapper's `__getattr__` would supply the inner broker's,
which bypass the wrapper's own `publish` and `subscribe`."""


def supports(broker: Broker, feature: Feature) -> bool:
    """Return whether a broker implements a feature, and has not turned it off."""
    if getattr(broker.capabilities, feature, None) is False:
        return False
    if feature in _BASES:
        return isinstance(broker, _BASES[feature])
    return getattr(broker, _METHODS[feature], None) is not None


def read_hint[ValueT](
    broker: Broker,
    name: Literal["combines_publishes", "min_run_batch", "subscribes_in_bulk"],
    default: ValueT,
) -> ValueT:
    """Return a declared value, or else the broker's attribute of that name.

    Built-in brokers set the attribute. Their subclasses then keep it when they replace the
    capabilities, and wrappers do not get it by passing the capabilities on.
    """
    declared: ValueT | None = getattr(broker.capabilities, name, None)
    return getattr(broker, name, default) if declared is None else declared


def warn_about_missing_features(broker: Broker) -> None:
    """Warn if a broker's class declares a feature that it lacks, as after a misspelling."""
    # An instance's capabilities may be those of the broker that it wraps.
    declared = getattr(type(broker), "capabilities", None)
    fixes: dict[Feature, str] = {}
    for feature, method in _METHODS.items():
        if getattr(declared, feature, None) and not hasattr(broker, method):  # `None` opts out
            fixes[feature] = f"Define {method}()"
    for feature, base in _BASES.items():
        if getattr(declared, feature, None) and not isinstance(broker, base):
            fixes[feature] = f"Inherit from {base.__module__}.{base.__name__}"
    for feature, fix in fixes.items():
        _log.warning(
            "The broker %s declares %s, but does not implement it. %s, or set that capability "
            "to False.",
            type(broker).__name__,
            feature,
            fix,
        )
