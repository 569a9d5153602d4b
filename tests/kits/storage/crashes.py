"""File stores with small files on a simulated disk, and simulated power failures."""

from __future__ import annotations

import random
from collections.abc import Callable, Hashable, Iterator

from zlayer_consensus.storage import FileLogStore, FileStateMachine, IExecutor, IFileSystem
from zlayer_consensus.testing import SimulatedFileSystem
from zlayer_consensus.testing._simfs import Keep

__all__ = ["PowerFailure", "fail_power", "make_log", "make_machine_store", "power_failures"]


def make_log(files: IFileSystem, executor: IExecutor, segment_bytes: int = 16 << 10) -> FileLogStore:
    return FileLogStore(
        "/data",
        1,
        file_system=files,
        executor=executor,
        segment_bytes=segment_bytes,
        reserve_bytes=16 << 10,
        tail_bytes=2000,
        random_bytes=random.Random("salts").randbytes,
    )


def make_machine_store(files: IFileSystem, executor: IExecutor) -> FileStateMachine:
    return FileStateMachine(
        "/data", {}, lambda state, command: None, file_system=files, executor=executor, part_bytes=1200
    )


class PowerFailure(BaseException):
    """The simulated machine loses its power. Not an ``Exception``, so that the code under test does not handle it."""


def fail_power(files: SimulatedFileSystem, nth: int) -> None:
    """Let the power fail before the ``nth`` operation from now on, and before all that follow."""
    count = 0

    def before(_operation: str, _path: str) -> None:
        nonlocal count
        count += 1
        if count >= nth:
            raise PowerFailure

    files.before = before


def power_failures(files: SimulatedFileSystem, work: Callable[[], object]) -> Iterator[tuple[str, SimulatedFileSystem]]:
    """
    Call ``work``, and yield each distinct disk that a crash during the call can leave.

    For a power failure, none, all, the older half or a random subset of the unsynced changes survive. For a crash of
    the process alone, all of them stay in the page cache.
    """
    moments: list[tuple[str, SimulatedFileSystem]] = []
    changes = -1

    def before(operation: str, path: str) -> None:
        nonlocal changes
        if files.changes != changes:
            changes = files.changes
            moments.append((f"before {operation} of {path}", files.crash(process_only=True)))

    files.before = before
    work()
    files.before = None
    seen: set[Hashable] = set()
    for at in range(len(moments)):
        when, disk = moments.pop(0)
        keeps: tuple[Keep, ...] = ("none", "all", "prefix", random.Random(at))
        for how, left in [*((f"keep {keep}", disk.crash(keep)) for keep in keeps), ("process only", disk)]:
            image = left.image()
            if image not in seen:
                seen.add(image)
                yield f"moment {at}, {when}, {how}", left
