"""What may be given as a transaction."""

import sqlite3
from contextlib import closing
from unittest.mock import sentinel

import pytest

from tests.events.support import UserCreated
from tidegate.errors import TxRequired
from tidegate.events import RawEvent
from tidegate.events.publisher import check_sync_tx, check_tx


class AsyncSession:
    """As SQLAlchemy's: its methods are awaited."""

    async def commit(self):
        raise AssertionError


class ClientSession:
    """As MongoDB's."""

    def commit_transaction(self):
        raise AssertionError


def test_what_may_be_one_passes_and_the_transport_decides():
    with closing(sqlite3.connect(":memory:")) as connection:
        for tx in (connection, AsyncSession(), ClientSession(), object(), sentinel.tx, "tx"):
            check_tx(UserCreated("7"), tx)
        check_sync_tx(UserCreated("7"), connection)


@pytest.mark.parametrize(
    ("tx", "problem"),
    [
        (None, "tx is None; leave it out to publish without one"),
        (AsyncSession, "tx is the class AsyncSession; pass"),
    ],
)
def test_what_cannot_is_refused(tx, problem):
    for event in (UserCreated("7"), RawEvent("user.created")):
        with pytest.raises(TxRequired) as caught:
            check_tx(event, tx)
        assert caught.value.event_type == "user.created"
        assert caught.value.problem.startswith(problem)


def test_a_transaction_of_an_event_loop_is_none_of_a_thread():
    with pytest.raises(TxRequired, match=r"AsyncSession belongs to an event loop; await bus"):
        check_sync_tx(UserCreated("7"), AsyncSession())
