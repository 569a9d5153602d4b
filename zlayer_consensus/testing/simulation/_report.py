"""A summary of many runs, as text and as JSON."""

from __future__ import annotations

import shlex
from collections import Counter
from math import sqrt
from typing import Any

from ...errors import ExitCode
from ._run import VERDICTS, Outcome

VACUOUS_SHARE = 0.25
"""The share of vacuous runs above which a set of runs is inconclusive: see ``Report.inconclusive``."""

_EXIT_CODES = {"safety": ExitCode.UNSAFE, "crash": ExitCode.CRASHED, "liveness": ExitCode.STUCK}
_LISTED = 12
_LEAST_PROPOSALS = 20
"""With fewer, it may be chance that no command of a class was accepted."""


class Report:
    """Adds up the outcomes of many runs.

    :param scenario: the name of the scenario on the command line, or empty.
    :param plan: the file with the plan that was run instead of a seed, or empty.
    """

    def __init__(self, scenario: str = "", plan: str = "") -> None:
        self.verdicts: Counter[str] = Counter()
        self.failures: list[Outcome] = []
        self.vacuous: list[int] = []
        self.simulated = 0.0
        self.events = 0
        self.seconds = 0.0
        """Processor time, in seconds."""
        self._digest = 0
        self._reasons: Counter[str] = Counter()
        self._counts: Counter[str] = Counter()
        self._seeds: Counter[str] = Counter()
        self._proposed: Counter[str] = Counter()
        self._accepted: set[str] = set()
        self._scenario = scenario
        self._plan = plan

    def add(self, outcome: Outcome) -> None:
        """Add the outcome of a run."""
        self.verdicts[outcome.verdict] += 1
        if outcome.failed:
            self.failures.append(outcome)
        elif outcome.verdict == "vacuous":
            self.vacuous.append(outcome.seed)
            self._reasons[outcome.text] += 1
        self.simulated += outcome.at
        self.events += outcome.events
        self.seconds += outcome.seconds
        # Independent of the order of the runs.
        self._digest ^= outcome.digest
        self._counts.update(outcome.counts)
        self._seeds.update(outcome.counts.keys())
        self._proposed.update(outcome.proposed)
        self._accepted |= outcome.accepted

    @property
    def runs(self) -> int:
        """The number of runs."""
        return self.verdicts.total()

    @property
    def vacuous_reason(self) -> str:
        """The most frequent reason for which runs were vacuous; empty if none was."""
        return max(self._reasons, key=self._reasons.__getitem__, default="")

    @property
    def untested(self) -> str:
        """Names the classes of commands that were often proposed, and accepted in no run; empty if there are none.

        A single run says too little: an honest scenario has commands that are rare, or mostly refused.
        """
        often = sorted(name for name, times in self._proposed.items() if times >= _LEAST_PROPOSALS)
        names = ", ".join(f"{name} ({self._proposed[name]} proposals)" for name in often if name not in self._accepted)
        if not names or self.runs < 2 or self.failures:
            return ""
        remedy = "If a command needs the result of an earlier one, such as an id, propose both in programs"
        way_out = "If that is intended, list the class in always_refused"
        return f"Not tested, because no run has applied them without a refusal: {names}. {remedy}. {way_out}"

    @property
    def exit_code(self) -> ExitCode:
        """The exit code for the worst verdict."""
        for verdict, code in _EXIT_CODES.items():
            if self.verdicts[verdict]:
                return code
        return ExitCode.INCONCLUSIVE if self.inconclusive or self.untested else ExitCode.OK

    @property
    def inconclusive(self) -> bool:
        """Whether too many runs were vacuous: all, or significantly more than ``VACUOUS_SHARE``.

        The number of runs may be small, since it depends on the machine if the time is limited. Two standard
        deviations above the expected number are therefore still accepted.
        """
        vacuous = len(self.vacuous)
        expected = VACUOUS_SHARE * self.runs
        return vacuous > expected + 2 * sqrt(expected * (1 - VACUOUS_SHARE)) or 0 < vacuous == self.runs

    def groups(self) -> list[list[Outcome]]:
        """Return the failures grouped by verdict and invariant, the worst first, each group sorted by seed."""
        groups: dict[tuple[int, str], list[Outcome]] = {}
        order = list(_EXIT_CODES)
        for outcome in sorted(self.failures, key=lambda each: each.seed):
            groups.setdefault((order.index(outcome.verdict), outcome.invariant), []).append(outcome)
        return [groups[key] for key in sorted(groups)]

    def replay(self, outcome: Outcome) -> str:
        """Return the command that repeats a run with a trace."""
        scenario = f" --scenario {self._scenario}" if self._scenario else ""
        what = f"--plan {shlex.quote(self._plan)}" if self._plan else f"--seed {outcome.seed}"
        return f"python -m zlayer_consensus.testing.simulate {what}{scenario} --trace"

    def lines(self, elapsed: float, events: bool = True) -> list[str]:
        """Return the summary.

        :param elapsed: seconds of real time that all runs took.
        :param events: whether to include the event counts.
        """
        found = ", ".join(f"{self.verdicts[verdict]} {verdict}" for verdict in VERDICTS if self.verdicts[verdict])
        lines = [f"{self.runs} seeds in {elapsed:.1f} s: {found or 'none'}"]
        if events and self.seconds:
            lines.append(
                f"{self.simulated:.0f} simulated seconds and {self.events} events; on one core and in one second "
                f"{self.runs / self.seconds:.2f} seeds, {self.events / self.seconds:.0f} events, "
                f"{self.simulated / self.seconds:.1f} simulated seconds"
            )
        if events and self._counts:
            lines.append("The events, how often they happened, and in how many seeds:")
            lines += self._table()
        if self.vacuous:
            lines.append(f"Vacuous, which proves nothing: {_listed(self.vacuous)}")
        if self.untested:
            lines.append(self.untested)
        for group in self.groups():
            first = group[0]
            seeds = _listed([each.seed for each in group])
            lines.append(f"{first.verdict}: {first.invariant}: {len(group)} of the seeds: {seeds}")
            lines.append(f"  {self.replay(first)}")
        return lines

    def _table(self) -> list[str]:
        width = max(map(len, self._counts))
        rows = [f"  {name:{width}} {self._counts[name]:9} {self._seeds[name]:7}" for name in sorted(self._counts)]
        # In two columns, if they fit a terminal.
        half = -(-len(rows) // 2)
        if 2 * (width + 20) > 120:
            return rows
        right = [*rows[half:], *[""] * (2 * half - len(rows))]
        return [f"{one}    {other}".rstrip() for one, other in zip(rows[:half], right, strict=True)]

    def as_json(self, elapsed: float) -> dict[str, Any]:
        """Return the summary as plain values for JSON."""
        return {
            "seeds": self.runs,
            "verdicts": {verdict: self.verdicts[verdict] for verdict in VERDICTS},
            "exit_code": self.exit_code,
            "digest": self._digest,
            "elapsed_seconds": elapsed,
            "cpu_seconds": self.seconds,
            "simulated_seconds": self.simulated,
            "events": self.events,
            "events_per_cpu_second": self.events / self.seconds if self.seconds else 0.0,
            "counts": {
                name: {"total": self._counts[name], "seeds": self._seeds[name]} for name in sorted(self._counts)
            },
            "vacuous": sorted(self.vacuous),
            "failures": [
                {
                    "seed": each.seed,
                    "verdict": each.verdict,
                    "invariant": each.invariant,
                    "text": each.text,
                    "details": each.details,
                    "at": each.at,
                    "replay": self.replay(each),
                }
                for group in self.groups()
                for each in group
            ],
        }


def _listed(seeds: list[int]) -> str:
    shown = ", ".join(map(str, sorted(seeds)[:_LISTED]))
    return shown if len(seeds) <= _LISTED else f"{shown} … ({len(seeds)} in all)"
