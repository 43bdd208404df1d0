"""The fault-injection checks pass a correct store, and catch one that hides a loss."""

import random
import shutil

import pytest

from tests.support.faulty_store import FaultyStore
from tests.testing.planted import failures
from tidegate.gateway.brokers.sqlite import SqliteBroker
from tidegate.testing import BrokerFaults, check_broker
from tidegate.testing.checks import store_faults

NAMES = [check.__name__ for check in store_faults.CHECKS]


class StoreHarm(BrokerFaults):
    """The faults that can be injected into a `FaultyStore`."""

    def __init__(self, store):
        self._store = store

    async def kill(self):
        self._store.faults.refuse = 1.0

    async def restart(self):
        self._store.faults.refuse = 0.0

    async def freeze(self):
        self._store.faults.refuse = 1.0

    async def thaw(self):
        self._store.faults.refuse = 0.0

    async def checkpoint(self):
        self._store.checkpoint()

    async def lose_tail(self):
        assert self._store.lose_tail()

    async def trim(self, channel, keep):
        self._store.trim(channel, keep)

    async def forget(self, channel):
        self._store.forget(channel)


class FileHarm(BrokerFaults):
    """Restores a database file from a backup."""

    offline = True

    def __init__(self, folder):
        self._folder = folder

    async def checkpoint(self):
        shutil.copytree(self._folder / "data", self._folder / "backup")

    async def lose_tail(self):
        shutil.rmtree(self._folder / "data")
        shutil.copytree(self._folder / "backup", self._folder / "data")


class ForgetfulHarm(StoreHarm):
    """A kill that loses acknowledged events."""

    async def kill(self):
        await super().kill()
        self._store.lose_tail()


@pytest.mark.parametrize("check", NAMES)
async def test_a_correct_store_passes(check):
    store = FaultyStore()
    faults = StoreHarm(store)
    assert await failures(store.broker, check, faults=faults, patience=20.0) == set()


async def test_a_restored_backup_is_noticed(tmp_path):
    (tmp_path / "data").mkdir()
    report = await check_broker(
        lambda: SqliteBroker(tmp_path / "data" / "history.db"),
        faults=FileHarm(tmp_path),
        only=NAMES,
        patience=20.0,
    )
    assert report.passed == ["a_lost_tail_is_told_to_those_who_saw_it"]


@pytest.mark.slow
async def test_reused_positions_are_caught():
    rng = random.Random(0)
    store = FaultyStore(
        clock=lambda: 1_700_000_000.0,
        random_bytes=lambda many: bytes(many) if many == 4 else rng.randbytes(many),
    )
    check = "a_lost_tail_is_told_to_those_who_saw_it"
    assert await failures(store.broker, check, faults=StoreHarm(store), patience=2.0) == {check}


async def test_lost_acknowledged_events_are_caught():
    store = FaultyStore()
    store.checkpoint()
    check = "a_killed_store_keeps_what_it_acknowledged"
    assert await failures(store.broker, check, faults=ForgetfulHarm(store), patience=2.0) == {check}


async def test_without_faults_the_checks_are_skipped():
    report = await check_broker(FaultyStore().broker, only=NAMES)
    assert set(report.skipped) == set(NAMES)
