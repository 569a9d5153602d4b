"""``python -m tests.mutants.reseed [NAME ...]``: finds other seeds for saved plans that no longer show their bugs.

Whatever changes the course of the simulated clusters can make a plan inert. Its settings and the kinds of its faults
still lead to the bug, so a few seeds usually do.
"""

from __future__ import annotations

import argparse
import json
import sys
import tempfile
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path
from random import Random

import attrs

from zlayer_consensus.testing.simulation._plan import Plan
from zlayer_consensus.testing.simulation._plan_file import dump_plan, load_plan, read_plan
from zlayer_consensus.testing.simulation._run import run_plan

from ._patch import Mutant, load_all
from ._runner import CAUGHT, ROOT, failing, replay

__all__ = ["REGRESSIONS", "reseed"]

REGRESSIONS = ROOT / "tests" / "testing" / "regressions"


def reseed(mutant: Mutant, path: Path, tries: int) -> int | None:
    """Write the first seed into a plan with which it fails with the bug, and passes without.

    :param path: of the plan.
    :param tries: how many seeds to try.
    :returns: the seed; None if there is none, and the plan is as it was.
    """
    text = path.read_text(encoding="utf-8")
    plan, reason = load_plan(text), json.loads(text)["reason"]
    with tempfile.TemporaryDirectory(prefix="reseed-") as directory:
        files = {Path(directory, f"{seed}.json"): seed for seed in range(1, tries + 1)}
        for file, seed in files.items():
            file.write_text(dump_plan(_varied(plan, seed), reason=reason), encoding="utf-8")
        with closing(failing(mutant, list(files))) as found:
            for file in found:
                if run_plan(read_plan(str(file))).verdict == "passed":
                    path.write_text(file.read_text(encoding="utf-8"), encoding="utf-8")
                    return files[file]
    return None


def _varied(plan: Plan, seed: int) -> Plan:
    """Return a plan with another seed, and with its faults at other distances from each other."""
    random = Random(seed)
    at = before = plan.faults[0].at if plan.faults else 0.0
    faults = []
    for fault in plan.faults:
        at += (fault.at - before) * random.uniform(0.5, 1.4)
        before = fault.at
        faults.append(attrs.evolve(fault, at=min(at, plan.knobs.duration), seed=random.getrandbits(32)))
    return attrs.evolve(plan, seed=seed, faults=tuple(faults))


def main(arguments: Sequence[str] | None = None) -> int:
    """Give each plan that is inert, or each that is named, another seed; return 1 if one keeps its own."""
    mutants = load_all(REGRESSIONS)
    parser = argparse.ArgumentParser(prog="python -m tests.mutants.reseed", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help="a plan; without any, all that are inert")
    parser.add_argument("--tries", type=int, default=200, help="seeds for each (default: 200)")
    options = parser.parse_args(arguments)
    unknown = sorted(set(options.names) - set(mutants))
    if unknown:
        parser.error(f"no plan with a patch: {', '.join(unknown)}")
    missing = 0
    for name, mutant in mutants.items():
        path = REGRESSIONS / f"{name}.json"
        if name in options.names or (not options.names and replay(mutant, path) not in CAUGHT.values()):
            seed = reseed(mutant, path, options.tries)
            missing += seed is None
            print(f"{name}: " + ("no seed shows the bug" if seed is None else f"seed {seed}"), flush=True)
    return 1 if missing else 0


if __name__ == "__main__":
    sys.exit(main())
