"""The command line of a workload: runs seeds, and reports the first that breaks a promise in each way."""

from __future__ import annotations

import argparse
import os
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor

from ._plan import Plan, first_violations, reduce, report


def _seeds(text: str) -> range:
    first, _, last = text.partition("..")
    if not (seeds := range(int(first), int(last or first) + 1)):
        raise ValueError(text)
    return seeds


def main(package: str, draw: Callable[[int], Plan]) -> int:
    """Return 1 if a promise is broken."""
    parser = argparse.ArgumentParser(prog=f"python -m {package}", description=__doc__)
    parser.add_argument("seeds", type=_seeds, nargs="+", help="a seed, or a range such as 1..200")
    parser.add_argument("--jobs", type=int, default=os.cpu_count(), help="processes (default: one for each core)")
    parser.add_argument("--brief", action="store_true", help="only list the violations; reducing one takes many runs")
    options = parser.parse_args()
    seeds, broken = [seed for each in options.seeds for seed in each], defaultdict[str, list[int]](list)
    with ProcessPoolExecutor(options.jobs) as pool:
        for seed, violations in zip(seeds, pool.map(first_violations, map(draw, seeds)), strict=True):
            for kind, text in violations.items():
                broken[kind].append(seed)
                print(f"seed {seed}: {text}", flush=True)
    for kind, found in broken.items():
        print(f"\n{kind}: in {len(found)} seeds, {found}", flush=True)
        if not options.brief:
            print(*report(reduce(draw(found[0]), kind), kind), sep="\n")
    print(f"{len(seeds) - len(set().union(*broken.values()))} of {len(seeds)} seeds have kept all promises")
    return int(bool(broken))
