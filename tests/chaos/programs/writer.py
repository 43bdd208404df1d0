"""Commit rows of the ``changes`` table together with their events.

A transaction locks its channels' counters before it publishes, so ``changes.number`` is the order
that clients must see. Transactions on other channels overlap, and commit out of id order.
"""

import os
import random
import secrets
import sys
import time
from functools import partial

from sqlalchemy import create_engine, text
from sqlalchemy.exc import OperationalError

from tests.chaos.programs.application import Changed
from tests.chaos.programs.control import generate_load
from tidegate import EventBus

COUNT = text("UPDATE counters SET number = number + 1 WHERE channel = :channel")
INSERT = text(
    "INSERT INTO changes SELECT channel, number, :id FROM counters WHERE channel = :channel"
)


def commit(engine, bus, channels):
    keys = [None, "a", "b", "c", secrets.token_hex(4)]
    if os.environ.get("CHAOS_KEY_PER_CHANNEL"):
        keys = channels = channels[:1]
    try:
        with engine.connect() as tx:
            for _ in range(random.choice([1, 1, 1, 4])):
                changed = Changed(secrets.token_hex(6), channels[0], channels[-1])
                for channel in sorted(channels):
                    tx.execute(COUNT, {"channel": channel})
                    tx.execute(INSERT, {"channel": channel, "id": changed.id})
                bus.publish_sync(changed, tx=tx, key=random.choice(keys))
            if random.random() < 0.1:
                time.sleep(0.1)
            if random.random() < 0.05:
                tx.rollback()
                return False
            tx.commit()
    except OperationalError:
        return False
    return True


if __name__ == "__main__":
    generate_load(
        partial(
            commit, create_engine(sys.argv[1]), EventBus.from_config(os.environ["CHAOS_CONFIG"])
        )
    )
