"""Runs the same random programs on an unwatched and a watched twin, and compares each step.

Rule 1: both twins store the same rows, and get the same results and errors.
Rule 2: every changed row is announced on its channels, unless Tidegate reports a miss. It may do so
only without permissions, under row-level security, or after the write has called `accept_miss`.

A program is a few steps that start from the same rows. A step is one write in one kind of
transaction. It draws its values from its own seed, and never from the database.
"""

import logging
import uuid
from collections import Counter
from contextlib import contextmanager
from dataclasses import dataclass, field
from logging.handlers import BufferingHandler
from random import Random
from typing import NamedTuple

from tests.capture.database import CARDS, PERMISSIONS, list_shown_rows

# In "commit", the program catches the write's error and still tries to commit.
MODES = ["commit", "autocommit", "savepoint", "rollback"]
STEPS_PER_PROGRAM = 5
# The templates of each model. All send `points`.
CHANNELS = {
    "Card": ["owner:{board.team.owner}", "lane:{lane}"],
    "Bug": "severity:{severity}",
    "Token": "tokens:{lane}",
    "Ticket": "tickets:{lane}",
    "Reading": "readings:{lane}",
}
# On ordinary tables, any other error of the unwatched twin is a mistake in the program.
EXPECTED_ERRORS = {
    *("IntegrityError", "UndoError", "NoResultFound", "StaleDataError", "PendingRollbackError"),
    *("DoesNotExist", "TransactionManagementError"),
}


class Job(NamedTuple):
    scenario: str = "plain"
    seed: int = 1
    rounds: int = 1  # how often each write runs
    size: int = 0  # if set, the only program consists of the bulk writes, with this many rows
    only: tuple = ()  # if set, the names of the writes to run


class Failure(NamedTuple):
    error: str
    cause: str


class UndoError(Exception):
    """Raised by a program to roll back."""


@dataclass
class Step:
    name: str
    mode: str
    seed: str
    results: list = field(default_factory=list)
    messages: list = field(default_factory=list)  # of the errors; they may contain SQL
    accepts_miss: bool = False
    tables: dict = field(default_factory=dict)
    changed: set = field(default_factory=set)  # (channel, model, key)
    events: list = field(default_factory=list)
    misses: Counter = field(default_factory=Counter)
    first_misses: set = field(default_factory=set)
    warnings: list = field(default_factory=list)


class Twin:
    """The base of each ORM's writes.

    `write_*` methods change cards or their relations, `keyed_*` methods change the tables with
    unusual keys, and `bulk_*` methods run in their order on `bulk_keys`. Each returns all that its
    caller can observe. A subclass also has a `run_*` method for each of `MODES`.
    """

    def __init__(self, vendor, job, is_watched):
        self.vendor, self.job, self.is_watched = vendor, job, is_watched
        self.bulk_keys = range(101, 101 + job.size)

    def list_writes(self, *prefixes):
        return [name for name in vars(type(self)) if name.startswith(prefixes)]

    def plan(self):
        job = self.job
        if job.size:
            return [[Step(name, "commit", name) for name in self.list_writes("bulk_")]]
        names = job.only or self.list_writes("write_", *["keyed_"] * (job.scenario == "plain"))
        random, steps = Random(job.seed), []
        for name in names:
            modes = random.sample(MODES[:3], 3) + MODES[3:]
            steps += [
                Step(name, modes[n % 4], f"{job.scenario}/{job.seed}/{name}/{n}")
                for n in range(job.rounds)
            ]
        random.shuffle(steps)
        return [steps[n : n + STEPS_PER_PROGRAM] for n in range(0, len(steps), STEPS_PER_PROGRAM)]

    def run(self, step):
        self.step, self.random = step, Random(step.seed)
        self.attempt(getattr(self, f"run_{step.mode}"), getattr(self, step.name))

    def attempt(self, function, *arguments):
        """Record a call's result, or the type of its error."""
        try:
            self.step.results.append(function(*arguments))
        except Exception as error:  # noqa: BLE001 - compared with the other twin's
            self.step.results.append(Failure(type(error).__name__, type(error.__cause__).__name__))
            self.step.messages.append(str(error)[:300])

    def accept_miss(self, *vendors):
        """Allow a reported miss in this step, on the given databases or on all."""
        self.step.accepts_miss |= not vendors or self.vendor in vendors

    def choose(self, *options):
        return self.random.choice(options)

    def key(self):
        return self.random.choice(CARDS)

    def keys(self, count=3):
        return self.random.sample(CARDS, count)

    def small(self):
        """Return a lane, or the key of a team, a board or a label."""
        return self.random.randint(1, 3)

    def fresh(self):
        return self.random.randrange(100_000, 10**8)

    def uuid(self):
        return uuid.UUID(int=self.random.getrandbits(128), version=4)

    def values(self):
        lane = self.choose(None, 1, 2, 3, 4)
        return {"board_id": self.small(), "lane": lane, "points": self.fresh()}

    def change(self):
        """Return new values, which may or may not move a card."""
        values = self.values()
        return {name: values[name] for name in ("points", *self.choose([], ["lane"], ["board_id"]))}


@contextmanager
def collect_warnings():
    handler, logger = BufferingHandler(10**6), logging.getLogger("tidegate.live")
    handler.setLevel(logging.WARNING)
    logger.addHandler(handler)
    try:
        yield handler.buffer
    finally:
        logger.removeHandler(handler)


def count_misses():
    from tidegate.capture.misses import read_metrics

    return Counter(read_metrics()["capture_misses"])


def record(twin, database):
    """Run the twin's programs, and return them with what each step did."""
    programs, reported = twin.plan(), set()
    for program in programs:
        database.reset()
        before = list_shown_rows(database.read_tables())
        for step in program:
            earlier = count_misses() if twin.is_watched else None
            with collect_warnings() as warnings:
                twin.run(step)
            if step.messages and twin.vendor == "mysql" and twin.job.scenario == "before_trigger":
                # Once MySQL 8.4 has rejected a null in a table with a BEFORE trigger, it may also
                # reject a valid UPDATE with a join, until it opens the table again.
                database.run("FLUSH TABLES cards")
            step.tables = database.read_tables()
            after = list_shown_rows(step.tables)
            step.changed, before = {row[:3] for row in before ^ after}, after
            if twin.is_watched:
                step.events, step.misses = database.take_events(), count_misses() - earlier
                step.first_misses = step.misses.keys() - reported
                reported |= step.first_misses
                step.warnings = [warning.getMessage() for warning in warnings]
    return programs


def narrow(left, right):
    """Return the first parts in which two results differ."""
    if isinstance(left, list | tuple) and type(left) is type(right) and len(left) == len(right):
        return next(narrow(*pair) for pair in zip(left, right, strict=True) if pair[0] != pair[1])
    return left, right


def find_differences(plain, watched):
    """Yield the violations of rule 1."""
    if plain.results != watched.results:
        left, right = narrow(plain.results, watched.results)
        yield (
            f"results differ\n    unwatched {left!s:.600} {plain.messages}"
            f"\n    watched   {right!s:.600} {watched.messages}"
        )
    for table, rows in plain.tables.items():
        if rows != watched.tables[table]:
            left, right = Counter(rows), Counter(watched.tables[table])
            yield (
                f"{table} differs\n    only unwatched {[*(left - right)][:5]}"
                f"\n    only watched   {[*(right - left)][:5]}"
            )


def find_misses(step, job):
    """Yield the violations of rule 2."""
    announced = set()
    for channel, kind, data in step.events:
        model, action = kind.split(".")
        key = "all" if action == "changed" else data.get("id", data.get("card"))
        announced |= {(channel, model, key), (channel, model, None)}
    silent = [row for row in step.changed - announced if (*row[:2], "all") not in announced]
    if silent and not step.misses:
        yield f"no event and no reported miss for {sorted(silent)[:5]}"
    if step.misses and not (step.accepts_miss or job.scenario in PERMISSIONS):
        yield f"an avoidable miss was reported: {dict(step.misses)}"
    if len(step.warnings) != len(step.first_misses):
        yield f"the new misses {step.first_misses} do not match the warnings {step.warnings}"
    if step.events and step.mode == "rollback":
        yield f"a rollback published {step.events[:5]}"


def list_faults(plain_programs, watched_programs, job):
    faults = []
    for plain_steps, watched_steps in zip(plain_programs, watched_programs, strict=True):
        for plain, watched in zip(plain_steps, watched_steps, strict=True):
            where = f"{plain.name} ({plain.mode}, seed {plain.seed})"
            faults += [
                f"rule 1: {where}: {difference}" for difference in find_differences(plain, watched)
            ]
            faults += [f"rule 2: {where}: {miss}" for miss in find_misses(watched, job)]
            if plain.tables != watched.tables:
                break  # the rest of this program would differ too
    return faults


def check_twins(plain_programs, watched_programs, job):
    steps = [step for program in plain_programs for step in program]
    assert sum(bool(step.changed) for step in steps) > len(steps) / 10, "the programs do too little"
    if job.scenario == "plain" and not job.size:
        invalid = {
            step.name: (result, step.messages)
            for step in steps
            for result in step.results
            if isinstance(result, Failure) and result.error not in EXPECTED_ERRORS
        }
        assert not invalid, f"these writes are invalid: {invalid}"
    faults = list_faults(plain_programs, watched_programs, job)
    assert not faults, "\n".join([f"{len(faults)} faults in {len(steps)} steps", *faults[:40]])
