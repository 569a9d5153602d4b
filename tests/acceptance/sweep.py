"""
Damages every byte that a node reads at startup, one at a time. The node must recover the same state or refuse to start.
``zconsensus log verify`` must detect the damage in every byte.

``python -m tests.acceptance.sweep --rounds 3``
"""

from __future__ import annotations

import argparse
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ProcessPoolExecutor
from itertools import islice

from tests.kits.storage.sweep import Directory, Sweep, Verifier, flips, kind_of
from zlayer_consensus.errors import ExitCode, StorageCorrupt
from zlayer_consensus.testing import SimulatedFileSystem
from zlayer_consensus.testing.crashes import CrashViolation

__all__ = ["main"]

_PATTERNS: tuple[int | None, ...] = (None, 1)
"""All bits, and one bit of each byte."""


def _start(rounds: int, kind: str, share: int, shares: int) -> tuple[Counter[str], Counter[str], int]:
    """Sweep one share of a stopped or busy node's directory. Return the bytes tried, refused and unread."""
    directory = Directory(rounds)
    files = directory.busy() if kind == "busy" else directory.stopped()
    sweep = Sweep(directory, files)
    for path, offset, value in islice(sweep.positions(), share, None, shares):
        for seed in _PATTERNS:
            sweep.flip(path, offset, flips(offset, value, seed))
    return sweep.tried, sweep.refused, sweep.unread


def _verify(rounds: int, share: int, shares: int) -> tuple[Counter[str], Counter[str], int]:
    """Run ``log verify`` on one share of a stopped node's directory. Return the bytes tried and detected, and 0."""
    verifier = Verifier(Directory(rounds).stopped())
    tried: Counter[str] = Counter()
    found: Counter[str] = Counter()
    for path, offset, value in islice(verifier.positions(), share, None, shares):
        tried[kind_of(path)] += 1
        if verifier.verdict(path, offset, flips(offset, value, 2)) is ExitCode.OK:
            raise CrashViolation(f"{path}, byte {offset}: log verify did not detect the damage")
        found[kind_of(path)] += 1
    return tried, found, 0


def _undetected_sectors(directory: Directory, files: SimulatedFileSystem) -> int:
    """Count the sectors that lose entries when they are zeroed, without making the start fail."""
    sweep = Sweep(directory, files)
    count = 0
    for path, size in files.files():
        for at in range(0, size if path.endswith(".seg") else 0, 512):
            damaged = files.crash("all")
            damaged.corrupt(path, at, bytes(512))
            try:
                found = directory.subject.recover(damaged)
            except StorageCorrupt:
                continue
            count += found.log.last.index < sweep.pristine.log.last.index
    return count


def _all(
    pool: ProcessPoolExecutor, work: Callable[..., tuple[Counter[str], Counter[str], int]], *args: object, shares: int
) -> tuple[Counter[str], Counter[str], int]:
    tried: Counter[str] = Counter()
    refused: Counter[str] = Counter()
    unread = 0
    for done in [pool.submit(work, *args, share, shares) for share in range(shares)]:
        one = done.result()
        tried += one[0]
        refused += one[1]
        unread = one[2]
    return tried, refused, unread


def _summary(tried: Counter[str], refused: Counter[str], word: str) -> str:
    return ", ".join(f"{kind} {refused[kind]} of {tried[kind]}" for kind in sorted(tried)) + f" {word}"


def main(arguments: Sequence[str] | None = None) -> int:
    """Sweep; return 1 if something was found."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3, help="how large the directory is")
    parser.add_argument("--jobs", type=int, default=1, help="processes")
    options = parser.parse_args(arguments)
    started = time.monotonic()
    shares = 8 * options.jobs
    with ProcessPoolExecutor(options.jobs) as pool:
        try:
            for kind in ("stopped", "busy"):
                tried, refused, unread = _all(pool, _start, options.rounds, kind, shares=shares)
                summary = _summary(tried, refused, "refused")
                print(f"{kind}: {summary}, all others identical; {unread} not read", flush=True)
            tried, found, _ = _all(pool, _verify, options.rounds, shares=shares)
            print(f"verify: {_summary(tried, found, 'found')}", flush=True)
        except CrashViolation as error:
            print(error, flush=True)
            return 1
    directory = Directory(options.rounds)
    undetected = [_undetected_sectors(directory, files) for files in (directory.busy(), directory.stopped())]
    print(f"sectors that turn to zeros unnoticed: {undetected[0]} of a busy node, {undetected[1]} of a stopped one")
    print(f"in {time.monotonic() - started:.0f} s", flush=True)
    return 1 if undetected[1] else 0


if __name__ == "__main__":
    sys.exit(main())
