"""Commit rows of the ``changes`` table together with their events.

A transaction locks its channels' counters before it publishes, so ``changes.number`` is the order
that clients must see. Transactions on other channels overlap, and commit out of id order.
"""

import json
import os
import random
import secrets
import sys
import time
from pathlib import Path

from sqlalchemy import NullPool, create_engine, text
from sqlalchemy.exc import OperationalError
from sqlalchemy.orm import Session

import tidegate
from tests.chaos.programs.application import MAX_EVENT_BYTES, Change, Changed
from tests.chaos.programs.control import confirm, generate_load

APIS = ["bus.publish", "live.publish", "live.watch"]
SQL_APIS = ["tidegate_publish", "trigger"]
"""On PostgreSQL, and only on request. They send no notification."""
SHAPES = {"single": 12, "batch": 4, "savepoints": 3, "rejected": 1}
"""The kinds of transaction, with their relative frequencies."""

LOCK = text("UPDATE counters SET number = number WHERE channel = :channel")
COUNT = text("UPDATE counters SET number = number + 1 WHERE channel = :channel RETURNING number")
PUBLISH = text("SELECT tidegate_publish(:channel, 'changed', CAST(:data AS json))")
# Raw SQL, because the watch would add its own event to the one that is published by hand.
INSERT = text(
    "INSERT INTO changes (channel, number, id, padding, api, shape) "
    "VALUES (:channel, :number, :id, :padding, :api, :shape)"
)


class Writer:
    def __init__(self, url, config, **options):
        pool = NullPool if "CHAOS_UNPOOLED" in os.environ else None
        self.engine = create_engine(url, poolclass=pool)
        self.bus = tidegate.EventBus.from_config(config)
        options["broker"] = options.get("broker") or os.environ.get("CHAOS_BROKER")
        self.live = tidegate.Live(self.engine, **options)
        self.live.watch(Change, "{channel}", fields=["id", "padding"])
        if "CHAOS_LIVE_BUS" in os.environ:
            self.bus = self.live.bus

    def download_database(self):
        """Open and close the SQLite file, which drops this process's locks on it."""
        Path(self.engine.url.database).read_bytes()

    def commit(self, channels, *, api=None, shape=None, event_id=None, hold=False):
        """Run one transaction, and return whether it committed.

        Args:
            channels: one or two.
            api: one of `APIS` or `SQL_APIS`; by default a random one of the first.
            shape: one of `SHAPES`; random by default.
            event_id: the id of a ``single`` event.
            hold: confirm the command before the commit, and wait for the next one.
        """
        api = api or random.choice(APIS)
        shape = shape or random.choices(list(SHAPES), list(SHAPES.values()))[0]
        keys = [None, "a", "b", "c", secrets.token_hex(4)]
        if api != "bus.publish":
            channels = channels[:1]
        elif event_id:
            keys = [event_id]  # Only the channel keeps later events behind this one.

        def publish(padding=""):
            data = {"id": event_id or secrets.token_hex(6), "padding": padding}
            for channel in channels:
                number = tx.scalar(COUNT, {"channel": channel})
                row = {"channel": channel, "number": number, "api": api, "shape": shape, **data}
                if api == "live.watch":
                    tx.add(Change(**row))
                else:
                    tx.execute(INSERT, row)
            if api == "live.publish":
                self.live.publish(tx, channels[0], "changed", data)
            elif api == "tidegate_publish":
                tx.execute(PUBLISH, {"channel": channels[0], "data": json.dumps(data)})
            elif api == "bus.publish":
                changed = Changed(first=channels[0], second=channels[-1], **data)
                self.bus.publish_sync(changed, tx=tx, key=random.choice(keys))

        try:
            with self.engine.connect() if api == "bus.publish" else Session(self.engine) as tx:
                # Before any savepoint, whose rollback would release the locks.
                for channel in sorted(channels):
                    tx.execute(LOCK, {"channel": channel})
                write_shape(shape, tx, publish)
                if hold:
                    confirm()
                    input()
                elif random.random() < 0.1:
                    time.sleep(0.1)
                if not hold and random.random() < 0.05:
                    tx.rollback()
                    return False
                tx.commit()
        except OperationalError:
            return False
        return True


def write_shape(shape, tx, publish):
    if shape == "batch":
        for _ in range(3):
            publish()
    elif shape == "savepoints":
        if random.random() < 0.5:
            publish()
        # Each kind of savepoint, inside the other kind.
        for released in random.sample([True, False], 2):
            outer = tx.begin_nested()
            publish()
            inner = tx.begin_nested()
            publish()
            (inner.rollback if released else inner.commit)()
            (outer.commit if released else outer.rollback)()
        if random.random() < 0.5:
            return
    elif shape == "rejected":
        # The outbox accepts it, and the gateway does not. An ordinary event follows, because a gap
        # has no id by which the oracle could tell that a client has caught up after a resync.
        publish("x" * MAX_EVENT_BYTES)
    publish()


if __name__ == "__main__":
    writer = Writer(sys.argv[1], os.environ["CHAOS_CONFIG"])
    generate_load(writer.commit)
