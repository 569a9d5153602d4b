"""``python -m zlayer_consensus.testing.simulate``: runs whole clusters under faults, one for each seed.

Exit codes, the worst first: 10 an invariant was violated (safety); 12 an unexpected exception (crash); 11 the cluster
did not converge after the faults (liveness); 13 too many runs were vacuous: too little happened in them to prove
anything; 2 wrong usage; 130 interrupted; 0 none of these.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import sys
import time
from collections.abc import Callable
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import attrs
import click

from ..errors import ExitCode
from .linearizability import timeline
from .simulation._base._trace import Line
from .simulation._plans._plan import Plan
from .simulation._plans._plan_file import PlanFileError, describe, dump_plan, read_plan
from .simulation._plans._scenario import Scenario
from .simulation._plans._shrink import Shrunk, shrink
from .simulation._pool import run_many
from .simulation._report import VACUOUS_SHARE, Report
from .simulation._run import Outcome, load_scenario, run_named, run_plan

__all__ = ["main"]

_RANGE = re.compile(r"([0-9]{1,100})(\.\.([0-9]{0,100}))?")
_COLOURS = {"state": "green", "disk": "bright_black", "log": "magenta", "event": "yellow"}
# How many kinds of failures are shrunk and explained.
_SHRUNK_GROUPS = 3


class _NewFile(click.Path):
    """A file to write. ``-`` is rejected, because the report goes to standard output."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """See :meth:`click.Path.convert`."""
        if str(value) == "-":
            self.fail("standard output has the report; a file of that name is ./-", param, ctx)
        return super().convert(value, param, ctx)


def _seeds(_context: click.Context, _parameter: click.Parameter, value: str | None) -> tuple[int, int | None] | None:
    """Return the first seed, and the last or None."""
    if value is None:
        return None
    match = _RANGE.fullmatch(value)
    if match is None:
        raise click.BadParameter(f"{value!r} is not a seed, nor a range like 1..100 or 1..")
    first = int(match[1])
    if match[2] is None:
        return first, first
    if not match[3]:
        return first, None
    last = int(match[3])
    if last < first:
        raise click.BadParameter(f"{value!r} ends before it begins")
    return first, last


@attrs.frozen(kw_only=True)
class _Options:
    scenario: str
    shrinking: bool
    shrink_seconds: float
    save_plan: str | None
    html: str | None
    quiet: bool
    as_json: bool

    def say(self, text: str, *, colour: str | None = None) -> None:
        """Print a line to the standard output, or to the standard error if the output is JSON."""
        click.secho(text, fg=colour, err=self.as_json)


@click.command(epilog="Exit codes: 0 passed, 10 safety, 12 crash, 11 liveness, 13 vacuous, 2 usage, 130 interrupted.")
@click.option(
    "--seeds", metavar="A..B", callback=_seeds, help="A seed, or a range of seeds: 1..1000, or 1.. without an end."
)
@click.option("--seed", type=click.IntRange(min=0), help="Run this seed alone.")
@click.option("--plan", "plan_file", type=click.Path(exists=True, dir_okay=False), help="Run a plan that was saved.")
@click.option(
    "--jobs", type=click.IntRange(min=1), default=os.cpu_count() or 1, help="Processes; by default one for each core."
)
@click.option("--first", is_flag=True, help="Stop at the first seed that fails.")
@click.option("--minutes", type=click.FloatRange(min=0, min_open=True), help="Start no further seed after this time.")
@click.option("--scenario", default="", metavar="MODULE:NAME", help="Run this Scenario, not the default one.")
@click.option("--trace", is_flag=True, help="Show every event. Needs --seed or --plan.")
@click.option("--trace-disk", is_flag=True, help="Show the operations of the disks, too.")
@click.option("--shrink/--no-shrink", "shrinking", default=True, help="Search for smaller plans that still fail.")
@click.option("--shrink-seconds", type=click.FloatRange(min=0), default=60.0, help="Time for each kind of failure.")
@click.option("--save-plan", type=_NewFile(dir_okay=False), help="Write the plan, or the first one that fails, shrunk.")
@click.option("--html", type=_NewFile(dir_okay=False), help="Draw a history that is not linearizable as a web page.")
@click.option("--quiet", is_flag=True, help="Leave out the event counts.")
@click.option("--json", "as_json", is_flag=True, help="Print the summary as JSON, and everything else to stderr.")
def main(
    *,
    seeds: tuple[int, int | None] | None,
    seed: int | None,
    plan_file: str | None,
    jobs: int,
    first: bool,
    minutes: float | None,
    scenario: str,
    trace: bool,
    trace_disk: bool,
    **rest: Any,
) -> None:
    """Run whole clusters under faults, one for each seed, and search for violations.

    A seed determines everything about its run: settings, faults, client requests and timing.
    """
    if sum(given is not None for given in (seeds, seed, plan_file)) > 1:
        raise click.UsageError("--seeds, --seed and --plan exclude each other")
    if (trace or trace_disk) and seed is None and plan_file is None:
        raise click.UsageError("--trace needs --seed or --plan")
    options = _Options(scenario=scenario, **rest)
    try:
        loaded = load_scenario(scenario)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--scenario") from error
    try:
        if seed is None and plan_file is None:
            if seeds is None:
                seeds = (1, None if minutes else 100)
            sys.exit(_many(seeds, jobs, first, minutes, loaded, options))
        plan = loaded.plan(seed) if seed is not None else _load(plan_file or "")
        report = Report(scenario, plan_file or "")
        sys.exit(_one(plan, loaded, report, trace or trace_disk, trace_disk, options))
    except KeyboardInterrupt:
        sys.exit(ExitCode.CANCELLED)


def _load(path: str) -> Plan:
    try:
        return read_plan(path)
    except PlanFileError as error:
        raise click.BadParameter(str(error), param_hint="--plan") from error


def _one(plan: Plan, scenario: Scenario, report: Report, trace: bool, trace_disk: bool, options: _Options) -> int:
    def show(line: Line) -> None:
        options.say(str(line), colour=_COLOURS.get(line.category))

    if trace:
        for line in describe(plan):
            options.say(line)
    began = time.monotonic()
    outcome = run_plan(plan, scenario, show if trace else None, trace_disk=trace_disk)
    report.add(attrs.evolve(outcome, seconds=time.monotonic() - began))
    options.say(str(outcome), colour=_colour(outcome))
    if outcome.details:
        options.say(outcome.details.rstrip())
    plans = {}
    if outcome.failed and options.shrinking and not trace:
        plans[outcome.seed] = plan = _shrink(plan, outcome, scenario, options)
    _save(plan, outcome, options)
    _draw(plan, outcome, scenario, options)
    if options.as_json:
        _print_json(report, time.monotonic() - began, plans)
    return report.exit_code


def _many(
    seeds: tuple[int, int | None],
    jobs: int,
    first: bool,
    minutes: float | None,
    scenario: Scenario,
    options: _Options,
) -> int:
    report = Report(options.scenario)
    began = time.monotonic()

    def stop() -> bool:
        late = minutes is not None and time.monotonic() - began >= 60 * minutes
        return late or (first and bool(report.failures))

    wanted = count(seeds[0]) if seeds[1] is None else range(seeds[0], seeds[1] + 1)
    outcomes = run_many(iter(wanted), partial(run_named, options.scenario), jobs, stop)
    progress = _Progress(report, None if seeds[1] is None else len(wanted), minutes)  # type: ignore[arg-type]
    interrupted = False
    try:
        for outcome in outcomes:
            report.add(outcome)
            if outcome.failed:
                progress.clear()
                options.say(str(outcome), colour="red")
            progress.show()
    except KeyboardInterrupt:
        interrupted = True
    finally:
        progress.clear()
        outcomes.close()
    elapsed = time.monotonic() - began
    for line in report.lines(elapsed, events=not options.quiet):
        options.say(line)
    plans = {} if interrupted else _explain(report, scenario, options)
    if options.as_json:
        _print_json(report, elapsed, plans)
    if report.exit_code is ExitCode.INCONCLUSIVE and report.inconclusive:
        options.say(f"Significantly more than {VACUOUS_SHARE:.0%} of the seeds are vacuous.", colour="red")
        options.say(f"Most often: {report.vacuous_reason}")
    return ExitCode.CANCELLED if interrupted else report.exit_code


def _explain(report: Report, scenario: Scenario, options: _Options) -> dict[int, Plan]:
    """Show an example for each kind of failure, shrunk if possible; return the plans by their seeds."""
    plans: dict[int, Plan] = {}
    for group in report.groups()[:_SHRUNK_GROUPS]:
        outcome = group[0]
        options.say("")
        options.say(str(outcome), colour="red")
        for line in outcome.shown():
            options.say(f"    {line}")
        # The seed has killed its process, or hung it, and would do the same to this one.
        if outcome.invariant == "process" and outcome.verdict == "crash":
            continue
        plan = scenario.plan(outcome.seed)
        if options.shrinking:
            plan = _shrink(plan, outcome, scenario, options)
        if not plans:
            _save(plan, outcome, options)
        _draw(plan, outcome, scenario, options)
        plans[outcome.seed] = plan
    return plans


def _shrink(plan: Plan, outcome: Outcome, scenario: Scenario, options: _Options) -> Plan:
    """Search for a smaller plan, and show it."""
    began = time.monotonic()

    def fails(smaller: Plan) -> bool:
        return run_plan(smaller, scenario).same_failure(outcome)

    def spent(_runs: int) -> bool:
        return time.monotonic() - began >= options.shrink_seconds

    # Run the same plan again first: a failure that cannot be reproduced cannot be shrunk.
    if not fails(plan):
        options.say("The failure cannot be repeated: the run depends on more than its seed.", colour="red")
        return plan
    shrunk: Shrunk = shrink(plan, fails, spent, until=outcome.at)
    unfinished = "" if shrunk.complete else ", before the time was up"
    options.say(f"Shrunk in {shrunk.runs} runs from {len(plan.faults)} faults{unfinished}:")
    for line in describe(shrunk.plan):
        options.say(f"  {line}")
    return shrunk.plan


def _save(plan: Plan, outcome: Outcome, options: _Options) -> None:
    if options.save_plan is not None:
        try:
            Path(options.save_plan).write_text(dump_plan(plan, reason=str(outcome)), encoding="utf-8")
        except OSError as error:
            options.say(f"The plan was not saved: {options.save_plan}: {error.strerror}", colour="red")
            return
        again = f"--plan {shlex.quote(options.save_plan)}"
        again += f" --scenario {options.scenario}" if options.scenario else ""
        options.say(f"The plan was saved. To repeat it: python -m zlayer_consensus.testing.simulate {again} --trace")


def _draw(plan: Plan, outcome: Outcome, scenario: Scenario, options: _Options) -> None:
    """Draw the operations that are not linearizable in the run of this plan."""
    if options.html is None or outcome.invariant != "linearizability":
        return
    found = run_plan(plan, scenario).counterexample
    if found is None:
        return
    try:
        Path(options.html).write_text(timeline([(f"Seed {plan.seed}", found)]), encoding="utf-8")
    except OSError as error:
        options.say(f"The history was not drawn: {options.html}: {error.strerror}", colour="red")
        return
    options.say(f"The history is drawn in {options.html}")


def _print_json(report: Report, elapsed: float, plans: dict[int, Plan]) -> None:
    data = report.as_json(elapsed)
    data["plans"] = {str(seed): json.loads(dump_plan(plan)) for seed, plan in plans.items()}
    click.echo(json.dumps(data, indent=1, ensure_ascii=False))


def _colour(outcome: Outcome) -> str:
    if outcome.failed:
        return "red"
    if outcome.verdict == "passed":
        return "green"
    return "yellow"


class _Progress:
    """A progress line, if the standard error is a terminal."""

    def __init__(self, report: Report, wanted: int | None, minutes: float | None) -> None:
        self._report = report
        self._wanted = wanted
        self._seconds = None if minutes is None else 60 * minutes
        self._visible = sys.stderr.isatty()
        self._began = time.monotonic()
        self._shown = 0.0
        self._now: Callable[[], float] = time.monotonic

    def show(self) -> None:
        """Update the line, at most ten times a second."""
        now = self._now()
        if not self._visible or now - self._shown < 0.1:
            return
        self._shown = now
        click.echo(f"\r\x1b[K{self.text(now - self._began)}", err=True, nl=False)

    def text(self, elapsed: float) -> str:
        """Return the text of the line."""
        report = self._report
        shares = [elapsed / self._seconds] if self._seconds else []
        shares += [report.runs / self._wanted] if self._wanted else []
        bar = ""
        if shares:
            share = min(1.0, max(shares))
            left = elapsed / share - elapsed if share else 0.0
            bar = f"[{'#' * int(30 * share):30}] {share:4.0%}, {left / 60:.0f}:{left % 60:02.0f} left, "
        failed = f"{len(report.failures)} failed" if report.failures else "none failed"
        return f"{bar}{report.runs} seeds, {report.runs / max(elapsed, 1e-9):.1f} a second, {failed}"

    def clear(self) -> None:
        """Remove the line."""
        if self._visible:
            click.echo("\r\x1b[K", err=True, nl=False)


if __name__ == "__main__":
    main()
