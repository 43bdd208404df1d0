"""The workers' logic, run without threads so that tests control time and failures."""

import os
import sqlite3
import time

import pytest

from tests.gateway.brokers.model import request
from tidegate.errors import SnapshotAhead
from tidegate.gateway.brokers.base import PublishError, PublishResult
from tidegate.gateway.brokers.sqlite.rows import read_page
from tidegate.gateway.brokers.sqlite.thread import Job, JobThread
from tidegate.gateway.brokers.sqlite.workers import Reader, Writer

NOW = 1_790_000_000.0
WORKERS_CLOCK = "tidegate.gateway.brokers.sqlite.workers.monotonic"
FAILURE = type(JobThread.failure("", certain=True))


class Told:
    def __init__(self):
        self.states = []
        self.now = NOW

    def clock(self):
        return self.now


@pytest.fixture
def told():
    return Told()


@pytest.fixture
def path(tmp_path):
    return tmp_path / "history.db"


@pytest.fixture
def writer(path, told):
    made = Writer(
        path,
        "normal",
        clock=told.clock,
        random_bytes=os.urandom,
        subscribed=set(),
        on_availability=told.states.append,
    )
    made.open()
    yield made
    made.close()


@pytest.fixture
def reader(path, writer):
    made = Reader(path, lambda: NOW)
    made.open()
    yield made
    made.close()


def publishing(*requests):
    return Job(lambda store, now: [store.append(asked, now)[0] for asked in requests])


def failing(error):
    def work(_store, _now):
        raise error

    return Job(work)


def disk_error():
    error = sqlite3.OperationalError("disk I/O error")
    error.sqlite_errorcode = sqlite3.SQLITE_IOERR
    return error


def stored(reader, channel="a"):
    job = Job(
        lambda connection, now: read_page(
            connection, channel, now, after=None, limit=100, newest_first=False
        )
    )
    (outcome,) = reader.do([job])
    return [] if outcome is None else [p.position for p in outcome[0].publications]


def test_rejected_job_does_not_affect_others(writer, reader):
    outcomes = writer.do(
        [
            publishing(request()),
            Job(lambda store, now: store.put_snapshot("a", b"1", "nonsense", now)),
            publishing(request(), request(version=2**64)),
            failing(TypeError("an item's")),
        ]
    )
    assert isinstance(outcomes[1], SnapshotAhead)
    assert [type(r) for r in outcomes[2]] == [PublishResult, PublishError]
    assert isinstance(outcomes[3], TypeError)
    assert stored(reader) == [outcomes[0][0].position, outcomes[2][0].position]


def test_disk_error_fails_transaction_and_closes_file(writer, reader, told):
    outcomes = writer.do([publishing(request()), failing(disk_error())])
    assert all(isinstance(o, FAILURE) and o.certain for o in outcomes)
    assert told.states == [False]
    assert stored(reader) == []


def test_jobs_fail_fast_until_the_retry(writer, told):
    writer.do([failing(disk_error())])
    (outcome,) = writer.do([publishing(request())])
    assert isinstance(outcome, FAILURE)
    assert outcome.certain
    assert "disk I/O error" in outcome.problem
    assert 0 < writer.idle() <= 1.0
    assert told.states == [False]


@pytest.mark.parametrize("by", ["idle", "do"])
def test_recovered_file_is_reopened(writer, reader, told, path, monkeypatch, by):
    (first,) = writer.do([publishing(request())])
    writer.do([failing(disk_error())])
    offset = 0.0
    real = time.monotonic
    monkeypatch.setattr(WORKERS_CLOCK, lambda: real() + offset)
    away = path.with_name("away")
    path.rename(away)
    offset += 10.0
    (outcome,) = writer.do([publishing(request())])
    assert isinstance(outcome, FAILURE)
    assert "cannot be written: unable to open" in outcome.problem
    away.rename(path)
    assert told.states == [False]
    offset += 10.0
    if by == "idle":
        assert writer.idle() > 0
        assert told.states == [False, True]
    (second,) = writer.do([publishing(request())])
    assert told.states == [False, True]
    assert second[0].prev == first[0].position
    assert stored(reader) == [first[0].position, second[0].position]


@pytest.mark.parametrize("code", [sqlite3.SQLITE_FULL, sqlite3.SQLITE_BUSY])
def test_transient_error_keeps_the_file_open(writer, told, code):
    error = sqlite3.OperationalError("for now")
    error.sqlite_errorcode = code
    (outcome,) = writer.do([failing(error)])
    assert (outcome.certain, told.states) == (True, [])
    (results,) = writer.do([publishing(request())])
    assert isinstance(results[0], PublishResult)


def test_commit_failure_is_uncertain(writer, told, monkeypatch):
    store = writer._store

    def commit():
        raise disk_error()

    monkeypatch.setattr(store, "commit", commit)
    (outcome,) = writer.do([publishing(request())])
    assert isinstance(outcome, FAILURE)
    assert not outcome.certain


def test_idle_sweeps_when_it_is_due(writer, reader, told, monkeypatch):
    writer.do([publishing(request(ttl=1.0))])
    assert writer.idle() > 0
    told.now += 100.0
    real = time.monotonic
    monkeypatch.setattr(WORKERS_CLOCK, lambda: real() + 20.0)
    assert writer.idle() > 1.0
    (count,) = reader.do([Job(lambda c, _: c.execute("SELECT count(*) FROM events").fetchone())])
    assert count == (0,)


def test_reads_fail_independently(writer, reader):
    writer.do([publishing(request())])
    outcomes = reader.do([failing(disk_error()), failing(UnicodeError()), Job(lambda *_: 1)])
    assert isinstance(outcomes[0], FAILURE)
    assert isinstance(outcomes[1], UnicodeError)
    assert outcomes[2] == 1
    assert len(stored(reader)) == 1


def test_a_reader_cannot_write(writer, reader):
    (outcome,) = reader.do([Job(lambda c, _: c.execute("DELETE FROM events"))])
    assert isinstance(outcome, FAILURE)
    assert "cannot be read: attempt to write a readonly" in outcome.problem
    assert reader.idle() > 0


@pytest.mark.parametrize("by", ["removed", "replaced"])
def test_publish_fails_after_file_is_unlinked(writer, told, path, monkeypatch, by):
    (first,) = writer.do([publishing(request())])
    offset = 0.0
    real = time.monotonic
    monkeypatch.setattr(WORKERS_CLOCK, lambda: real() + offset)
    away = path.with_name("away")
    path.rename(away)
    if by == "replaced":
        path.write_bytes(b"")
    (outcome,) = writer.do([publishing(request())])
    assert isinstance(outcome, FAILURE)
    assert outcome.certain
    assert "it was removed, replaced or emptied" in outcome.problem
    assert told.states == [False]
    away.replace(path)
    offset += 10.0
    (second,) = writer.do([publishing(request())])
    assert told.states == [False, True]
    assert second[0].prev == first[0].position


def test_reader_follows_writer_to_new_file(writer, reader, path, monkeypatch):
    writer.do([publishing(request())])
    assert len(stored(reader)) == 1
    offset = 0.0
    real = time.monotonic
    monkeypatch.setattr(WORKERS_CLOCK, lambda: real() + offset)
    for suffix in ("", "-wal", "-shm"):
        path.with_name(path.name + suffix).unlink(missing_ok=True)
    path.write_bytes(b"")
    writer.do([publishing(request())])
    offset += 10.0
    (results,) = writer.do([publishing(request())])
    assert stored(reader) == [results[0].position]


def test_publish_fails_after_file_is_truncated(writer, told, path):
    writer.do([publishing(request())])
    os.truncate(path, 0)
    (outcome,) = writer.do([publishing(request())])
    assert isinstance(outcome, FAILURE)
    assert told.states == [False]
