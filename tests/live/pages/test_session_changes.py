"""Which changes make a request of an open page store its session."""

import datetime as dt
import email.utils
import time
import uuid
from copy import deepcopy

import pytest

from tidegate.live.pages.session_changes import RequestKind, should_store

TIME_FORMATS = {
    "seconds": lambda moment: moment.timestamp(),
    "milliseconds": lambda moment: int(moment.timestamp() * 1000),
    "digits": lambda moment: str(moment.timestamp()),
    "datetime": lambda moment: moment,
    "iso": lambda moment: moment.isoformat(),
    "zulu": lambda moment: moment.strftime("%Y-%m-%dT%H:%M:%SZ"),
    "str": str,
    "http": lambda moment: email.utils.format_datetime(moment, usegmt=True),
    "ctime": lambda moment: moment.ctime(),
    "german": lambda moment: moment.strftime("%d.%m.%Y %H:%M"),
    "american": lambda moment: moment.strftime("%m/%d/%y %I:%M:%S %p"),
    "nested": lambda moment: {"path": "/", "at": [moment.timestamp()]},
    "history": lambda moment: [moment.timestamp()] * moment.day,
}


class Profile:
    def __init__(self, name):
        self.name = name


@pytest.mark.parametrize("kind", RequestKind)
@pytest.mark.parametrize("name", TIME_FORMATS)
def test_a_time_is_discarded(kind, name):
    now = dt.datetime.now(dt.UTC)
    write = TIME_FORMATS[name]
    before = {"user": "ann", "seen": write(now - dt.timedelta(hours=25))}
    assert not should_store(kind, before, {"user": "ann", "seen": write(now)})


@pytest.mark.parametrize(
    ("before", "after"),
    [
        ("123456", "654321"),  # a one-time code, or Django's user id
        ("20240101", "20240102"),
        ("12:34:56:78:90:12", "12:34:56:78:90:13"),
        ("1.2.25", "1.2.26"),
        ("10.0.0.1", "10.0.0.2"),
        ("2030-01-02T03:04:05 abcdef", "2030-01-02T03:04:05 fedcba"),
        (False, True),
        (7, None),
        (7, "ann"),
        ([1, 2], [1, 2, 3]),
        ({"7": 1}, {}),
        ({"token": "a", "expires": 1}, {"token": "b", "expires": 2}),
        (Profile("ann"), Profile("bob")),
    ],
)
def test_data_that_resembles_a_number_or_a_time_is_stored(before, after):
    assert should_store(RequestKind.STREAM, {"key": before}, {"key": after})
    assert should_store(RequestKind.REFRESH, {"key": before}, {"key": after})
    assert not should_store(RequestKind.SCRIPT, {"key": before}, {"key": after})
    assert not should_store(RequestKind.STREAM, {"key": after}, {"key": deepcopy(after)})


def test_the_removal_of_a_number_is_stored():
    assert should_store(RequestKind.STREAM, {"user_id": 7}, {})


@pytest.mark.parametrize(("before", "after"), [(1, 2), ("2030-01-01", "2030-01-02")])
def test_only_a_refresh_stores_a_number_or_a_day(before, after):
    assert should_store(RequestKind.REFRESH, {"page": before}, {"page": after})
    assert not should_store(RequestKind.STREAM, {"page": before}, {"page": after})


def test_each_key_is_logged_once_and_the_log_is_bounded(caplog, monkeypatch):
    monkeypatch.setattr("tidegate.live.pages.session_changes._logged", set())
    for _ in range(3):
        should_store(RequestKind.STREAM, {}, {"seen\n%s": time.time()})
        should_store(RequestKind.STREAM, {}, {"token": "secret"})
    discarded, stored = caplog.messages
    assert r"'seen\n%s'" in discarded
    assert "'token'" in stored
    assert "secret" not in stored
    for _ in range(300):
        should_store(RequestKind.STREAM, {}, {uuid.uuid4().hex: "value"})
    assert len(caplog.messages) == 100
