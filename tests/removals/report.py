"""Judges finished runs, and counts their removals and disclosures."""

from collections import Counter

from tests.removals.judge import Stage, Surface, find_allowance

FORBIDDEN = "FORBIDDEN"


def list_stages(surface):
    """Return the stages in which a surface's requests can have read the membership."""
    if surface is Surface.LIVE:
        return list(Stage)
    return [stage for stage in Stage if stage not in (Stage.WRAPPER, Stage.MIDDLEWARE)]


class Report:
    """The totals of several runs.

    Attributes:
        removals: by surface and stage, the removals that met a request with the old membership.
        disclosures: by surface, stage and verdict, the requests that received a later event.
        failures: a line for each broken rule.
    """

    def __init__(self):
        self.seeds = Counter()
        self.all_removals = Counter()
        self.removals = Counter()
        self.disclosures = Counter()
        self.failures = []

    def add(self, simulation):
        scenario = simulation.scenario
        self.seeds[scenario.surface] += 1
        self.all_removals[scenario.surface] += simulation.removals
        problems = list(simulation.problems)
        for visit in simulation.visits:
            if visit.has_ungranted_event:
                problems.append(f"{visit.user.channel} got a channel that its login did not grant")
            if visit.removal is None:
                continue
            stage = visit.find_stage()
            self.removals[scenario.surface, stage] += 1
            verdict, disclosure = judge_request(visit.disclosures)
            if verdict is not None:
                self.disclosures[scenario.surface, stage, verdict] += 1
            if verdict == FORBIDDEN:
                problems.append(f"disclosure at {stage} to {visit.user.channel}: {disclosure}")
        self.failures += [f"{scenario.surface}: {problem}; {scenario}" for problem in problems]

    def require_every_stage(self, surfaces):
        """Fail if a stage had no removal, because the runs then prove nothing about that stage."""
        for surface in surfaces:
            for stage in list_stages(surface):
                if not self.removals[surface, stage]:
                    self.failures.append(f"{surface}: no removal at {stage}; run more seeds")

    def format_table(self):
        lines = []
        for surface in Surface:
            if not self.seeds[surface]:
                continue
            total = self.all_removals[surface]
            lines.append(f"{surface}: {self.seeds[surface]} seeds, {total} removals")
            lines.append(f"  {'stage':12}{'removals':>9}  requests with a disclosure")
            for stage in list_stages(surface):
                removals = self.removals[surface, stage]
                lines.append(f"  {stage:12}{removals:9}  {self._format_verdicts(surface, stage)}")
        return "\n".join(lines)

    def _format_verdicts(self, *row):
        counts = [
            f"{count} {verdict}"
            for (surface, stage, verdict), count in sorted(self.disclosures.items())
            if (surface, stage) == row
        ]
        return ", ".join(counts) or "0"


def judge_request(disclosures):
    """Return a request's verdict and the disclosure that decides it, or ``None`` twice.

    Every event is judged, because an allowed disclosure does not excuse the later ones.
    """
    verdict = None
    disclosure = None
    for disclosure in disclosures:
        verdict = find_allowance(disclosure)
        if verdict is None:
            return FORBIDDEN, disclosure
    return verdict, disclosure
