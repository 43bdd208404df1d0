"""The faults of a cluster, for ``GET /v1/health`` and the dashboard."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from tidegate.errors import BrokerUnavailable, TidegateError

if TYPE_CHECKING:
    from collections.abc import Sequence

    from tidegate.events import EventBus
    from tidegate.events.outbox.admin import OutboxAdmin
    from tidegate.gateway import Gateway
    from tidegate.gateway.cluster.stats import NodeStats


_TIMEOUT: Final = 3.0
_STALLED_SECONDS: Final = 60.0
_START_RELAY: Final = (
    "Run `tidegate relay` with this server's --config; a route to live also needs "
    "events.transports.live.url. Or set events.transports.outbox.relay = true. "
    "An unused Live or Django process is not listed: it sleeps, and relays when it wakes."
)


def list_faults(gateway: Gateway, nodes: Sequence[NodeStats] = ()) -> list[dict[str, str]]:
    """List the faults of the given nodes, or else of this one."""
    found = [(node.name, node.faults) for node in nodes]
    if not found:
        found = [(gateway.node.name, tuple(gateway.node.health.faults(include_stalled=True)))]
    return [
        {"node": name, "part": fault.part, "reason": fault.reason}
        for name, faults in found
        for fault in faults
    ]


async def build_health_report(gateway: Gateway, bus: EventBus | None) -> dict[str, Any]:
    """Ask all nodes and the outbox. Returns within 3 s, whatever is unavailable."""
    outbox: Any = bus and bus.transports.get("outbox")
    checks = [_check_nodes(gateway), *([_check_outbox(outbox.admin)] if outbox else [])]
    results = await asyncio.gather(*checks)
    return {"streams": True, "faults": [fault for faults in results for fault in faults]}


async def _check_nodes(gateway: Gateway) -> list[dict[str, Any]]:
    with suppress(BrokerUnavailable, TimeoutError):
        async with asyncio.timeout(_TIMEOUT):
            nodes, unreachable = await gateway.cluster.stats()
        silent = [{"node": name, "part": "process", "reason": "No reply."} for name in unreachable]
        return list_faults(gateway, nodes) + silent
    return list_faults(gateway) or [_warn("cluster state", "The other nodes cannot be contacted.")]


async def _check_outbox(admin: OutboxAdmin) -> list[dict[str, Any]]:
    """Read from the tables what this node cannot know of relays in other processes."""
    faults = []
    try:
        async with asyncio.timeout(_TIMEOUT):
            status = await admin.status()
            if status.backlog and not status.relays:
                reason = f"No relay is running. Waiting events: {status.backlog}."
                faults.append({"part": "outbox", "reason": reason, "fix": _START_RELAY})
            elif status.oldest_seconds > _STALLED_SECONDS:
                reason = f"An event has been waiting for {status.oldest_seconds:.0f} s."
                fix = "Run `tidegate outbox status` and `tidegate outbox list` to see why."
                faults.append({"part": "outbox", "reason": reason, "fix": fix})
            for name, count in ("dead", status.dead), ("unclaimed", status.unclaimed):
                if count:
                    fix = f"Run `tidegate outbox list --status {name}`."
                    faults.append(
                        _warn("outbox", f"Events that are {name}: {count}.") | {"fix": fix}
                    )
    except TidegateError as error:
        faults.append({"part": "database", "reason": str(error)})
    except TimeoutError:  # counting a large backlog can take this long
        faults.append(_warn("database", f"The status query took over {_TIMEOUT:g} s."))
    return faults


def _warn(part: str, reason: str) -> dict[str, Any]:
    return {"part": part, "reason": reason, "warning": True}
