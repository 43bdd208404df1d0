"""The application's membership table, and the login that reads it."""

import os
import time
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from sqlalchemy import text

MAX_HOLD_SECONDS = 3
"""A held login blocks a server that has one thread, so it continues after this long."""

CREATE = "CREATE TABLE memberships (member INT PRIMARY KEY, version INT, team TEXT)"
INSERT = "INSERT INTO memberships VALUES (:member, 0, :team)"
UPDATE = text("UPDATE memberships SET version = :version, team = :team WHERE member = :member")
SELECT = text("SELECT version, team FROM memberships WHERE member = :member")


class Plan(NamedTuple):
    """How a member is removed.

    Attributes:
        on_team_channel: the event travels on the team's channel, and not on the user's own.
        during_login: the member reconnects first, and the removal commits during that login.
    """

    on_team_channel: bool
    during_login: bool


MEMBERS = [
    Plan(on_team_channel=True, during_login=False),
    Plan(on_team_channel=True, during_login=True),
    Plan(on_team_channel=False, during_login=False),
    Plan(on_team_channel=False, during_login=True),
]


def name_team(member, version):
    """Return the team's channel after so many changes, or ``None`` after a removal.

    A node searches the history only for a channel that it did not hold when the request arrived.
    So every second addition is to a new team.
    """
    if version % 2:
        return None
    return f"team:{member}-{version // 4}"


FIRST_TEAMS = [name_team(member, 0) for member in range(len(MEMBERS))]


class LoginHold:
    """Two files by which the members' program delays a login that has read the table."""

    def __init__(self, member):
        self._wanted = Path(os.environ["CHAOS_CONFIG"]).with_name(f"login-{member}.wanted")
        self._held = self._wanted.with_suffix(".held")

    def request(self):
        self._wanted.touch()

    def is_held(self):
        return self._held.exists()

    def release(self):
        self._wanted.unlink(missing_ok=True)
        self._held.unlink(missing_ok=True)

    def wait_if_requested(self):
        with suppress(FileNotFoundError):
            self._wanted.rename(self._held)
            deadline = time.monotonic() + MAX_HOLD_SECONDS
            while self.is_held() and time.monotonic() < deadline:
                time.sleep(0.02)
            self._held.unlink()


def read_membership(engine, member):
    with engine.connect() as connection:
        return connection.execute(SELECT, {"member": member}).one()


def log_in(engine, member):
    """Return a member's channels. Blocks."""
    team = read_membership(engine, member).team
    LoginHold(member).wait_if_requested()
    own = f"user:{member}"
    return [own, team] if team else [own]
