"""The process that measures: ``python -m benchmarks.survey._run SEED QUICK REGEX [GROUP ...]``."""

from __future__ import annotations

import json
import re
import signal
import sys
import time
import traceback
from collections.abc import Sequence
from contextlib import closing
from importlib import import_module
from pathlib import Path
from tempfile import TemporaryDirectory

from ._rows import Plan, Result, as_saved, report

GROUPS = ("commands", "calls", "reactions", "states", "backups", "log", "leases", "workers", "deploys")
"""Each is a module whose function ``rows`` takes a :class:`~._rows.Plan`."""
RESULTS = "results.json"
"""The file in its working directory in which the process leaves its rows."""


def survey(groups: Sequence[str], seed: int, is_quick: bool, match: str, file: Path | None = None) -> int:
    """Measure, and print the report. Return 1 if anything could not be measured.

    :param file: gets the rows, in JSON.
    """
    results: list[Result] = []
    failed = []
    for group in groups:
        started = time.monotonic()
        try:
            with TemporaryDirectory(prefix="zconsensus-survey-") as directory:
                _measure(group, Plan(Path(directory), seed, is_quick), match, results)
        except Exception:  # the other groups are still worth having
            traceback.print_exc()
            failed.append(group)
        print(f"{group}: {time.monotonic() - started:.0f} s", file=sys.stderr)

    print(report(results))
    if file:
        file.write_text(json.dumps([as_saved(each) for each in results]), encoding="utf-8")
    if failed:
        print(f"These groups have failed, and are incomplete: {', '.join(failed)}", file=sys.stderr)
    return int(bool(failed))


def _measure(group: str, plan: Plan, match: str, results: list[Result]) -> None:
    """Add the results of a group. Each row is measured before the group goes on."""
    module = import_module(f"{__package__}._{group}")
    with closing(module.rows(plan)) as rows:
        for row in rows:
            if re.search(match, f"{row.feature} {row.interface} {row.given}"):
                results.append(Result(row, row.ours(), row.baseline()))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that the nodes are stopped, too
    _, given_seed, quick, pattern, *chosen = sys.argv
    sys.exit(survey(chosen or GROUPS, int(given_seed), quick == "1", pattern, Path(RESULTS)))
