"""``python -m tests.mutants [NAME ...] [--seeds N] [--jobs N]``: checks that the simulator finds every bug."""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed

from ._patch import FOLDERS, BadPatch, Mutant, load_all
from ._runner import Result, RunFailed, kill_all, run

_NOT_CAUGHT, _USAGE = 1, 2
_KNOWN_SEEDS = "seeds.json"
"""For each mutant, the seed that has found it last. After a change of the code, that seed still has the same faults."""


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the mutants; return 1 if one survives, 2 if there is no verdict on one."""
    parser = argparse.ArgumentParser(prog="python -m tests.mutants", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help="a mutant; without any, all of them")
    parser.add_argument("--seeds", type=_positive, default=500, help="seeds for each (default: 500)")
    parser.add_argument("--jobs", type=_positive, default=1, help="processes (default: 1)")
    parser.add_argument("--timeout", type=_positive, default=3600, help="seconds for each (default: 3600)")
    parser.add_argument("--list", action="store_true", help="list the mutants without running them")
    parser.add_argument("--save", action="store_true", help="keep the seeds that fail, to try them first next time")
    options = parser.parse_args(arguments)
    try:
        mutants = load_all()
    except BadPatch as error:
        print(error, file=sys.stderr)
        return _USAGE
    unknown = sorted(set(options.names) - set(mutants))
    if unknown:
        parser.error(f"no such mutant: {', '.join(unknown)}")
    chosen = [mutants[name] for name in options.names or mutants]
    if options.list:
        for mutant in chosen:
            print(f"{mutant.name:<26} {', '.join(mutant.hazards):<18} {mutant.breaks}")
        return 0
    known = _load_seeds()
    results, failures = _run_all(chosen, known, options)
    if options.save:
        known |= {each.mutant.name: each.seed for each in results if each.caught}
        _save_seeds(known)
    missed = [result.mutant.name for result in results if not result.caught]
    print(f"{len(results) - len(missed)} of {len(chosen)} mutants were caught")
    if missed:
        print(f"not caught: {', '.join(missed)}")
    if failures:
        return _USAGE
    return _NOT_CAUGHT if missed else 0


def _load_seeds() -> dict[str, int]:
    known: dict[str, int] = {}
    for folder in FOLDERS:
        known |= json.loads((folder / _KNOWN_SEEDS).read_text())
    return known


def _save_seeds(known: dict[str, int]) -> None:
    for folder in FOLDERS:
        own = {name: known[name] for name in load_all([folder]) if known.get(name)}
        (folder / _KNOWN_SEEDS).write_text(json.dumps(own, indent=1) + "\n")


def _run_all(mutants: list[Mutant], known: dict[str, int], options: argparse.Namespace) -> tuple[list[Result], int]:
    """Run the mutants in parallel, so that each can try its seeds in order and find the lowest that fails."""
    inner = max(1, options.jobs // len(mutants))
    results: list[Result] = []
    failures = 0
    with ThreadPoolExecutor(options.jobs) as pool:
        runs = [
            pool.submit(
                run, each, known=known.get(each.name, 0), last=options.seeds, jobs=inner, timeout=options.timeout
            )
            for each in mutants
        ]
        try:
            for done in as_completed(runs):
                try:
                    result = done.result()
                except (BadPatch, RunFailed) as error:
                    failures += 1
                    print(error, file=sys.stderr, flush=True)
                else:
                    results.append(result)
                    print(_describe(result), flush=True)
        except BaseException:
            pool.shutdown(wait=False, cancel_futures=True)
            kill_all()
            raise
    return results, failures


def _describe(result: Result) -> str:
    found = f"seed {result.seed}: {result.invariant}" if result.seed else result.mutant.test or f"{result.seeds} seeds"
    return f"{result.mutant.name:<26} {result.verdict:<9} {found} ({result.seconds:.0f} s)"


def _positive(text: str) -> int:
    value = int(text)
    if value < 1:
        raise ValueError(text)
    return value


if __name__ == "__main__":
    sys.exit(main())
