"""
Crashes the file stores at every operation, in more ways than the ordinary tests do.

``python -m tests.acceptance.crashes --seeds 20``
"""

from __future__ import annotations

import argparse
import sys
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor, as_completed

from tests.kits.storage.crashes import make_log, make_machine_store
from zlayer_consensus.storage import IExecutor, IFileSystem, ILogStore
from zlayer_consensus.testing import SimulatedFileSystem
from zlayer_consensus.testing.crashes import CrashViolation, Depth, explore_crashes
from zlayer_consensus.testing.crashes._explore import CrashStatistics
from zlayer_consensus.testing.crashes._logs import GatedExecutor, LogSubject, log_workload
from zlayer_consensus.testing.crashes._nodes import NODE_SCRIPTS, NodeSubject, node_workload
from zlayer_consensus.testing.crashes._scripts import SCRIPTS, random_script
from zlayer_consensus.testing.crashes._snapshots import SNAPSHOT_STEPS, SnapshotSubject, snapshot_workload

__all__ = ["main"]

_SEGMENT_SIZES = (16 << 10, 64 << 10)


def _initial_disk(*makers: Callable[[SimulatedFileSystem, IExecutor], ILogStore]) -> SimulatedFileSystem:
    files = SimulatedFileSystem()
    files.mkdir("/data")
    files.sync_dir("/")
    for make in makers:
        log = make(files, GatedExecutor())
        _ = log.open()
        _ = log.close()
    return files.crash("all")


def _explore(kind: str, name: str, depth: Depth) -> CrashStatistics:
    """Explore one script: ``log/<segment size>``, ``snapshots`` or ``node``."""
    seed = f"{kind} {name}"
    if kind == "snapshots":
        workload = snapshot_workload(make_machine_store, SNAPSHOT_STEPS[name])
        return explore_crashes(
            SnapshotSubject(make_machine_store), workload, depth=depth, files=_initial_disk(), seed=seed
        )
    if kind == "node":
        workload = node_workload(make_log, make_machine_store, NODE_SCRIPTS[name]())
        subject = NodeSubject(make_log, make_machine_store)
        return explore_crashes(subject, workload, depth=depth, files=_initial_disk(make_log), seed=seed)
    size = int(kind.partition("/")[2])

    def make(files: IFileSystem, executor: IExecutor) -> ILogStore:
        return make_log(files, executor, size)

    steps = SCRIPTS[name]().steps if name in SCRIPTS else random_script(name, 30).steps
    files = _initial_disk() if name == "identity" else _initial_disk(make)
    return explore_crashes(LogSubject(make), log_workload(make, steps), depth=depth, files=files, seed=seed)


def _tasks(seeds: int) -> list[tuple[str, str]]:
    found = [("node", name) for name in NODE_SCRIPTS]
    found += [(f"log/{size}", name) for size in _SEGMENT_SIZES for name in SCRIPTS]
    found += [("snapshots", name) for name in SNAPSHOT_STEPS]
    return found + [(f"log/{_SEGMENT_SIZES[0]}", str(seed)) for seed in range(1, seeds + 1)]


def main() -> int:
    """Explore all scripts, and return 1 if a violation was found."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seeds", type=int, default=20, help="random scripts in addition to the fixed ones")
    parser.add_argument("--levels", type=int, default=1, help="how many recoveries in a row are interrupted")
    parser.add_argument("--further", type=int, default=4, help="outcomes per crash whose recovery is interrupted")
    parser.add_argument("--samples", type=int, default=6, help="outcomes sampled from each class")
    parser.add_argument("--jobs", type=int, default=1, help="processes")
    options = parser.parse_args()
    depth = Depth(5, options.samples, options.samples, options.further, options.levels)
    total, found = CrashStatistics(), 0
    started = time.monotonic()
    with ProcessPoolExecutor(options.jobs) as pool:
        running = {pool.submit(_explore, kind, name, depth): (kind, name) for kind, name in _tasks(options.seeds)}
        for done in as_completed(running):
            kind, name = running[done]
            try:
                seen = done.result()
            except CrashViolation as error:
                found += 1
                print(f"{kind} {name}: {error}", flush=True)
            else:
                total += seen
                print(f"{kind} {name}: {_summary(seen)}", flush=True)
    print(f"{_summary(total)}, in {time.monotonic() - started:.0f} s; {found or 'no'} violations", flush=True)
    return 1 if found else 0


def _summary(seen: CrashStatistics) -> str:
    return f"{seen.moments} moments, {seen.openings} openings, {seen.torn} of torn disks"


if __name__ == "__main__":
    sys.exit(main())
