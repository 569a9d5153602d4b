"""Simulates a power failure at every file operation of a workload, and of the recovery that follows."""

from __future__ import annotations

import random
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from ...errors import StorageError
from .._simfs import SimulatedFileSystem
from ._survivors import Depth, survivors

Workload = Callable[[SimulatedFileSystem], Iterator[Sequence[Any]]]
"""A workload on a disk. At its start, and whenever they change, it yields the states that are allowed after a power
failure from then on: a single one when no operation is pending.
"""

_READING = {"open", "read", "list", "lock"}
_SHOWN = 2000
"""How many characters of a state a message shows."""


class CrashSubject:
    """Opens a disk after a crash, and returns its state. To be subclassed.

    A state is a comparable value that contains everything that must survive a crash, and nothing else.
    """

    def recover(self, files: SimulatedFileSystem) -> Any:
        """Open the disk as a program does when it starts, read everything, and return the state.

        Any exception is a violation: it must always be possible to open a disk after a crash.
        """
        raise NotImplementedError

    def accepts(self, expected: Any, found: Any) -> bool:
        """Return whether the state found is acceptable for the expected one; by default, if they are equal."""
        return bool(expected == found)

    def write_after_recovery(self, files: SimulatedFileSystem) -> Any:
        """Open the disk, make a durable change, and return the state that must be found from now on."""
        raise NotImplementedError


class CrashViolation(AssertionError):
    """A state after a crash is wrong, or cannot be opened. The text says when the power failed, and what is wrong."""


@dataclass
class CrashStatistics:
    """How many crashes were simulated.

    :param moments: at how many moments the power failed, also during a recovery.
    :param openings: how often a disk was opened. Each distinct disk is opened once, and once more if the power also
        fails during its opening.
    :param torn: on how many of these disks a file had lost a part of its unsynced data.
    """

    moments: int = 0
    openings: int = 0
    torn: int = 0

    def __add__(self, other: CrashStatistics) -> CrashStatistics:
        """Return the sum of both statistics."""
        return CrashStatistics(
            self.moments + other.moments,
            self.openings + other.openings,
            self.torn + other.torn,
        )


@dataclass(frozen=True)
class _Moment:
    """The disk at a moment at which the power may fail, and the states that are allowed then."""

    files: SimulatedFileSystem
    expected: Sequence[Any]
    when: str


class _Recorder:
    """Keeps a copy of the disk whenever the disk or the allowed states have changed."""

    def __init__(self, files: SimulatedFileSystem) -> None:
        self.moments: list[_Moment] = []
        self.expected: Sequence[Any] = ()
        self.what = ""
        self._files = files
        self._last = -1
        self._count = 0
        files.before = self._before

    def expect(self, expected: Sequence[Any]) -> None:
        if any(each not in expected for each in self.expected) or not self.expected:
            self._last = -1
        self.expected = expected

    def keep(self, when: str) -> None:
        if self._files.changes == self._last:
            return
        self._last = self._files.changes
        self.moments.append(_Moment(self._files.crash(process_only=True), self.expected, self.what + when))

    def taken(self) -> list[_Moment]:
        moments = self.moments
        self.moments = []
        return moments

    def _before(self, operation: str, path: str) -> None:
        self._count += 1
        self.keep(f"before operation {self._count}, {operation} of {path}")


@dataclass(frozen=True)
class _Outcome:
    """A state that was found after a crash.

    :param how: what was lost; and when the power failed again, if it did.
    """

    how: str
    state: Any


@dataclass
class _Opening:
    """The opening of a disk.

    :param state: the state that was found.
    :param after: the disk if the power fails after the opening.
    :param work: whether the disk had unsynced changes before, and the operations that changed it.
    :param lasting: whether ``after`` has been opened, and had the same state.
    """

    state: Any
    after: SimulatedFileSystem
    work: Hashable
    lasting: bool = False


class _Explorer:
    """Opens each distinct disk once, however many crashes lead to it: only the allowed states differ between them."""

    def __init__(self, subject: CrashSubject, depth: Depth, seed: object) -> None:
        self.seen = CrashStatistics()
        self._subject = subject
        self._depth = depth
        self._seed = seed
        self._opened: dict[Hashable, _Opening] = {}
        """The opening of each disk."""
        self._explored: set[tuple[Hashable, int]] = set()
        """The kinds of recovery (see ``_Opening.work``) that were explored with power failures, with their levels."""
        self._cut_off: dict[tuple[Hashable, int], list[_Outcome]] = {}
        """The states that were found after power failures during a recovery, by disk image and levels."""

    def explore(self, files: SimulatedFileSystem, workload: Workload) -> None:
        watch = _Recorder(files)
        for step, expected in enumerate(workload(files)):
            self._check_all(watch.taken())
            watch.expect(expected)
            watch.what = f"step {step}, "
            if len(expected) == 1:
                watch.keep("between the operations")
        watch.keep("at the end")
        files.before = None
        self._check_all(watch.taken())

    def _check_all(self, moments: Sequence[_Moment]) -> None:
        for moment in moments:
            self.check(moment)

    def check(self, moment: _Moment) -> None:
        """Check every state that is found if the power fails, or the process dies, at a moment."""
        for outcome in self._fail_power(moment.files, moment.when, self._depth):
            if not any(self._subject.accepts(each, outcome.state) for each in moment.expected):
                raise CrashViolation(f"{moment.when}: {outcome.how}: {_found(outcome.state, moment.expected)}")

    def _fail_power(self, files: SimulatedFileSystem, when: str, depth: Depth) -> Iterator[_Outcome]:
        """Let the power fail, with all kinds of losses; then let only the process die."""
        self.seen.moments += 1
        rng = random.Random(f"{self._seed} {when}")
        ways: dict[Hashable, tuple[str, SimulatedFileSystem]] = {}
        for name, kept in survivors(files, depth, rng):
            left = files.crash(kept)
            ways.setdefault(left.image(), (name, left))
        left = files.crash(process_only=True)
        ways.setdefault(left.image(), ("only the process dies", left))
        further = depth.further if depth.levels else 0
        for image, (how, left) in ways.items():
            if image not in self._opened:
                self.seen.torn += bool(left.torn_files)
            opening = self._open(left, image, f"{when}: {how}")
            yield _Outcome(how, opening.state)
            if not opening.lasting:
                # The state that a recovery reports must survive the next power failure, even if nothing was closed.
                self._is(opening.after, opening.state, f"{when}: {how}; then the power fails after recovery")
                opening.lasting = True
            if further and (opening.work, depth.levels) not in self._explored:
                further -= 1
                self._explored.add((opening.work, depth.levels))
                outcomes = self._open_with_failures(left, f"{when}: {how}", depth.below())
                self._cut_off[image, depth.levels] = list({id(each.state): each for each in outcomes}.values())
            for outcome in self._cut_off.get((image, depth.levels), ()):
                yield _Outcome(f"{how}{outcome.how}", outcome.state)

    def _open(self, files: SimulatedFileSystem, image: Hashable, when: str) -> _Opening:
        """Open a disk with this image, or return its earlier opening."""
        if image not in self._opened:
            opened = files.crash(process_only=True)
            state = self._recover(opened, when)
            work = bool(files.unsynced()), *(name for name, _ in opened.operations if name not in _READING)
            self._opened[image] = _Opening(state, opened.crash("none"), work)
        return self._opened[image]

    def _open_with_failures(self, files: SimulatedFileSystem, when: str, depth: Depth) -> Iterator[_Outcome]:
        """Simulate power failures during a recovery, and after a write that follows it."""
        watch = _Recorder(files)
        self._recover(files, when)
        files.before = None
        after = files.crash(process_only=True)
        wanted = self._subject.write_after_recovery(after)
        self._is(after.crash("none"), wanted, f"{when}; then the workload continues, and the power fails")
        for moment in watch.taken():
            again = f"; then, during recovery, {moment.when}: "
            for outcome in self._fail_power(moment.files, f"{when}{again}", depth):
                yield _Outcome(f"{again}{outcome.how}", outcome.state)

    def _is(self, files: SimulatedFileSystem, wanted: Any, when: str) -> None:
        found = self._open(files, files.image(), when).state
        if found is not wanted and found != wanted:
            raise CrashViolation(f"{when}: {_found(found, [wanted])}")

    def _recover(self, files: SimulatedFileSystem, when: str) -> Any:
        self.seen.openings += 1
        try:
            return self._subject.recover(files)
        except Exception as error:
            raise CrashViolation(f"{when}: recovery failed: {type(error).__name__}: {error}") from error


def _found(found: Any, expected: Sequence[Any]) -> str:
    wanted = "\n    or ".join(_shown(each) for each in expected)
    return f"the recovered state is not an expected one\n  found\n       {_shown(found)}\n  expected\n       {wanted}"


def _shown(state: Any) -> str:
    text = str(state)
    return text if len(text) <= _SHOWN else f"{text[:_SHOWN]}…"


def explore_crashes(
    subject: CrashSubject,
    workload: Workload,
    *,
    depth: Depth | None = None,
    files: SimulatedFileSystem | None = None,
    seed: object = 1,
) -> CrashStatistics:
    """Run a workload once, and simulate a power failure before each of its file operations, with all kinds of losses.

    The disk is then opened. The power fails during this recovery, too, and once more after it: the reported state must
    still be there. Moments are skipped only if neither the disk nor the allowed states have changed.

    :param workload: a generator function that works on the disk. At its start, and whenever they change, it yields the
        states that are allowed after a power failure from then on.
    :param depth: how thorough the exploration is.
    :param files: the disk at the beginning of the workload; by default an empty one.
    :param seed: decides which losses are tried if there are too many; any value with a ``str``.
    :raises CrashViolation: at the first state that cannot be opened, or is not allowed.
    """
    explorer = _Explorer(subject, depth or Depth(), seed)
    explorer.explore(files or SimulatedFileSystem(), workload)
    return explorer.seen


def explore_failures(
    subject: CrashSubject,
    workload: Workload,
    *,
    files: Callable[[], SimulatedFileSystem] = SimulatedFileSystem,
    seed: object = 1,
) -> CrashStatistics:
    """Run a workload repeatedly, with another file operation failing each time, followed by a crash or a power failure.

    After the failure, the workload must either raise a ``StorageError`` or continue correctly.

    :param files: makes the disk for each repetition.
    :raises CrashViolation: as for :func:`explore_crashes`.
    """
    explorer = _Explorer(subject, Depth(levels=0), seed)
    for operation in ("write", "sync", "sync_dir", "create", "rename", "remove", "mkdir", "open", "read"):
        nth = 0
        failed = True
        while failed:
            nth += 1
            failed = _play_with_failure(explorer, workload, files(), operation, nth)
    return explorer.seen


def _play_with_failure(
    explorer: _Explorer, workload: Workload, files: SimulatedFileSystem, operation: str, nth: int
) -> bool:
    expected: Sequence[Any] = ()
    files.fail(operation, nth)
    try:
        for now in workload(files):
            expected = now
    except StorageError:
        pass
    failed = not files.failing
    explorer.check(_Moment(files, expected, f"{operation} {nth} failed"))
    return failed
