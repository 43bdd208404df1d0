"""The guarantee about losing access, as rules for the records of `programs.members`. No I/O.

A disclosure is a team's message that was committed after a member's removal, and that the member
receives before the next addition. Only two classes are allowed:

- A poll that was in progress can get later events.
- Order holds only within a channel, so a team's message can overtake a removal that travels on the
  user's own channel. That stream still has to end.

The application's login reads the primary database. So a request that starts after the commit must
not get the team, whether or not the broker has the event yet.
"""

from collections import Counter
from dataclasses import dataclass, field

from tests.chaos.oracle import Violation

IN_POLL = "to a poll in progress"
OVERTAKING = "ahead of a removal on another channel"


@dataclass
class Request:
    """A member's current request."""

    possible_teams: set  # what its login may have read
    teams: list = field(default_factory=list)  # what its ``stream_open`` has listed
    is_open: bool = False
    is_poll: bool = False
    has_removal: bool = False  # it has delivered the event of the latest removal


@dataclass
class Member:
    """A member after the latest change that has started."""

    team: str | None
    version: int = 0
    on_team_channel: bool = False  # where the latest removal travels
    committed_team: str | None = None  # differs from `team` while a change commits
    is_online: bool = False
    request: Request | None = None
    situation: str = ""  # what the client was doing when the latest change started
    has_taken_effect: bool = False  # a response has opened with `team`, or without any


class MemberOracle:
    """Judges the records in their order. ``teams`` has each member's first team.

    Attributes:
        removals: those that were seen to take effect, by what the client was doing.
        additions: likewise, in all.
        messages: how many the members have received while they belonged to their teams.
        disclosures: the allowed ones, by class.
    """

    def __init__(self, teams):
        self.removals = Counter()
        self.additions = 0
        self.messages = 0
        self.disclosures = Counter({IN_POLL: 0, OVERTAKING: 0})
        self._members = [Member(team, committed_team=team) for team in teams]

    def start_change(self, index, team, on_team_channel):
        """Note that a transaction is about to set a member's team; ``None`` is a removal."""
        member = self._members[index]
        member.team = team
        member.version += 1
        member.on_team_channel = on_team_channel
        member.situation = _describe_situation(member)
        member.has_taken_effect = False
        if member.request:
            member.request.possible_teams.add(team)

    def finish_change(self, index):
        member = self._members[index]
        member.committed_team = member.team

    def note_held_login(self, index):
        """Note that a login has read the table before the removal, and runs after its commit."""
        self._members[index].situation = "during a login"

    def start_request(self, index):
        member = self._members[index]
        member.is_online = True
        member.request = Request({member.committed_team, member.team})

    def end_request(self, index):
        self._members[index].request = None

    def leave(self, index):
        """Note that the client has closed its connection, so the server did not have to."""
        member = self._members[index]
        if member.request:
            member.situation = "while offline"
        member.is_online = False
        member.request = None

    def check_open(self, index, teams, is_poll):
        member = self._members[index]
        request = member.request
        for team in teams:
            _check_possible(index, request, team)
        request.teams = teams
        request.is_open = True
        request.is_poll = is_poll
        expected = [member.team] if member.team else []
        if teams != expected or member.has_taken_effect:
            return
        member.has_taken_effect = True
        if member.team is None:
            self.removals[member.situation] += 1
        elif member.version:
            self.additions += 1

    def note_removal_event(self, index, version):
        member = self._members[index]
        if version == member.version:
            member.request.has_removal = True

    def check_message(self, index, team, version):
        """Judge a team's message, which was committed after ``version`` changes."""
        member = self._members[index]
        request = member.request
        _check_possible(index, request, team)
        if member.team or version < member.version:
            self.messages += 1
        elif request.is_poll:
            self.disclosures[IN_POLL] += 1
        elif member.on_team_channel or request.has_removal:
            raise Violation(
                f"event after a removal: member {index}, {team}: a stream continued after change "
                f"{version}, made {member.situation}"
            )
        else:
            self.disclosures[OVERTAKING] += 1

    def find_outstanding(self):
        """Describe the changes that have yet to take effect. The members must be online."""
        for index, member in enumerate(self._members):
            if member.has_taken_effect:
                continue
            change = f"member {index}, change {member.version}"
            if member.team is None and member.request and member.request.teams:
                yield f"stream outlasts a removal: {change}, made {member.situation}"
            else:
                yield f"locked out: {change}: no response has opened with the team {member.team}"

    def check_coverage(self):
        if not self.removals:
            raise Violation("no removal was checked")


def _check_possible(index, request, team):
    if team not in request.possible_teams:
        raise Violation(f"old channel: member {index} got {team} in a request after the removal")


def _describe_situation(member):
    request = member.request
    if not member.is_online:
        return "while offline"
    if request and request.is_open and not request.is_poll:
        return "on an open stream"
    return "while polling or reconnecting"
