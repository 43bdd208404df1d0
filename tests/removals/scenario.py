"""What a seed chooses: the surface, the broker, the history and the faults."""

import random
from enum import StrEnum

from tests.removals.judge import Surface

BROKERS = ("bulk", "early", "ordered", "shared")  # see `NodeBroker`
HISTORIES = {
    "default": {},
    "short": {"history_size": 3},
    "latest": {"recovery": "latest"},
    "none": {"history_size": 0},
    "expiring": {"history_ttl": 1.5},
}


class Fault(StrEnum):
    WAVES = "waves"  # other subscribes fill the broker
    SLOW_LOGINS = "slow logins"
    STALLS = "stalls"  # some subscribes and reads take seconds
    OUTAGES = "outages"  # subscribes fail for a moment
    LAG = "lag"  # some notifications are late
    LOSSES = "losses"  # some notifications are lost
    STORM = "storm"  # all clients disconnect at once


CHANCES = {
    Fault.WAVES: 0.8,
    Fault.SLOW_LOGINS: 0.5,
    Fault.STALLS: 0.5,
    Fault.OUTAGES: 0.3,
    Fault.LAG: 0.3,
    Fault.LOSSES: 0.25,
    Fault.STORM: 0.3,
}


class Scenario:
    """Any 60 consecutive seeds have every combination of surface, broker and history."""

    def __init__(self, seed):
        self.seed = seed
        self.surface = list(Surface)[seed % len(Surface)]
        self.broker = BROKERS[seed % len(BROKERS)]
        self.history = list(HISTORIES)[seed % len(HISTORIES)]
        rng = self.create_random("faults")
        self.faults = [fault for fault, chance in CHANCES.items() if rng.random() < chance]
        self.is_calm = False  # set by the run when its faults stop

    def __str__(self):
        faults = ", ".join(self.faults) or "no faults"
        return f"seed {self.seed} ({self.broker} broker, {self.history} history, {faults})"

    def create_random(self, purpose):
        """Return a generator for one purpose, so that its choices do not shift the others."""
        return random.Random(f"{self.seed} {purpose}")

    def has(self, fault):
        return fault in self.faults and not self.is_calm
