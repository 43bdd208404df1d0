"""The gateway: multi-channel streams that can resume on any node."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

from tidegate._internal.extras import build_lazy_getattr, require_modules

if TYPE_CHECKING:
    from tidegate.gateway.access.grant import Grant
    from tidegate.gateway.gateway import Gateway
    from tidegate.gateway.namespaces import Namespace
    from tidegate.gateway.publish.publishing import Publishable, Published
    from tidegate.gateway.streams.limits import StreamLimits
    from tidegate.gateway.subscription.events import GatewayEvent
    from tidegate.gateway.subscription.iteration import GatewaySubscription

__all__ = [
    "Gateway",
    "GatewayEvent",
    "GatewaySubscription",
    "Grant",
    "Namespace",
    "Publishable",
    "Published",
    "StreamLimits",
]

_HOMES: Final = {
    "Gateway": "tidegate.gateway.gateway",
    "GatewayEvent": "tidegate.gateway.subscription.events",
    "GatewaySubscription": "tidegate.gateway.subscription.iteration",
    "Grant": "tidegate.gateway.access.grant",
    "Namespace": "tidegate.gateway.namespaces",
    "Publishable": "tidegate.gateway.publish.publishing",
    "Published": "tidegate.gateway.publish.publishing",
    "StreamLimits": "tidegate.gateway.streams.limits",
}
# Lazy, so that brokers can be imported without the server's dependencies.
_import_name: Final = build_lazy_getattr(__name__, _HOMES)


def __getattr__(name: str) -> Any:
    if name == "Gateway":
        require_modules("server", "starlette")
    return _import_name(name)
