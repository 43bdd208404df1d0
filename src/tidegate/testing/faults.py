"""The fault injection interface of the broker contract suite."""

from __future__ import annotations


class BrokerFaults:
    """Injects faults into a broker's store. Subclass it and override the faults you support.

    The suite skips checks that need other methods. Each method returns once the fault has taken
    effect.

    Attributes:
        offline: `checkpoint` and `lose_tail` are called while no broker runs on the store.
    """

    offline: bool = False

    async def kill(self) -> None:
        """Kill the store, as ``kill -9`` does. Acknowledged writes must survive."""
        raise NotImplementedError

    async def restart(self) -> None:
        """Start the store again after `kill`; return when it can be reached."""
        raise NotImplementedError

    async def freeze(self) -> None:
        """Make the store unresponsive without closing connections."""
        raise NotImplementedError

    async def thaw(self) -> None:
        """Resume the store after `freeze`."""
        raise NotImplementedError

    async def checkpoint(self) -> None:
        """Save the store's current state, as a replica or a backup would."""
        raise NotImplementedError

    async def lose_tail(self) -> None:
        """Roll back to the `checkpoint`, as a failover or a restore does."""
        raise NotImplementedError

    async def trim(self, channel: str, keep: int) -> None:
        """Drop all events of a channel's history but the ``keep`` newest ones."""
        raise NotImplementedError

    async def forget(self, channel: str) -> None:
        """Delete all data of a channel, as a flush or an eviction does."""
        raise NotImplementedError

    def can(self, *methods: str) -> bool:
        """Return whether the subclass overrides all these methods."""
        return all(
            getattr(type(self), method) is not getattr(BrokerFaults, method) for method in methods
        )
