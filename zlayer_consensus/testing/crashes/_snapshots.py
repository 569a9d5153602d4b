"""Crash tests of snapshot stores: after a crash, the newest or the previous snapshot must be there, complete."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from hashlib import sha256
from typing import Literal

from ...raft import LogId, SnapshotPoint
from ...storage import (
    FileStateMachine,
    FunctionStateMachine,
    IExecutor,
    InlineExecutor,
    IStateMachineStore,
    Manifest,
)
from .._simfs import SimulatedFileSystem
from ._explore import CrashSubject, Workload
from ._logs import GatedExecutor, outcome
from ._scripts import MEMBERSHIP

MakeMachineStore = Callable[[SimulatedFileSystem, IExecutor], IStateMachineStore]
"""Makes a store, not open, whose blocking work runs on the executor. Its state machine is not used."""

_CHUNK_BYTES = 400
"""The size of a message in a transfer."""
_PART = 900
"""The size of a part of a snapshot in a transfer, in bytes."""


@dataclass(frozen=True)
class SnapshotContent:
    """A snapshot: its position, its chunks, and whether it was received from a leader."""

    point: SnapshotPoint
    chunks: tuple[bytes, ...]
    installed: bool = False

    def __str__(self) -> str:
        """Return a short description, with a digest of the content."""
        came = ", installed" if self.installed else ""
        digest = sha256(b"".join(self.chunks)).hexdigest()[:16]
        return f"snapshot at {self.point.last}, {len(self.chunks)} chunks, {digest}{came}"


Kind = Literal["take", "receive", "restart", "abort", "interrupt"]


@dataclass(frozen=True)
class SnapshotStep:
    """One step of a node with a snapshot.

    :param kind: ``take``; ``receive``; ``restart`` the store during a transfer, and receive it again; ``abort`` while
        it is written; or ``break off`` while it is received.
    """

    kind: Kind
    content: SnapshotContent


def content(index: int, term: int = 2, chunks: int = 4, size: int = 300) -> SnapshotContent:
    """Make a snapshot whose content is unique for its position."""
    point = SnapshotPoint(LogId(term, index), MEMBERSHIP, 1000 + index)
    seed = sha256(b"%d %d" % (index, term)).digest()
    # With an empty chunk, and one of zeros.
    made = (b"", bytes(size), *(seed * (size // 32 + 1) for _ in range(chunks)))
    return SnapshotContent(point, made)


def _steps(*kinds: tuple[Kind, int]) -> tuple[SnapshotStep, ...]:
    return tuple(SnapshotStep(kind, content(index, chunks=2 + index % 3, size=100 * index)) for kind, index in kinds)


SNAPSHOT_STEPS: dict[str, tuple[SnapshotStep | Literal["reopen"], ...]] = {
    "take": _steps(("take", 1), ("take", 5), ("take", 9), ("take", 12)),
    "receive": _steps(("receive", 2), ("receive", 7), ("take", 8), ("receive", 15)),
    "restart": _steps(("take", 3), ("restart", 8), ("interrupt", 10), ("restart", 12), ("take", 14)),
    "twice": _steps(("take", 3), ("take", 3), ("receive", 3)),
    "give up": _steps(("abort", 1), ("take", 2), ("abort", 6), ("interrupt", 7), ("interrupt", 9), ("receive", 11)),
    "stops": (
        "reopen",
        *_steps(("take", 2)),
        "reopen",
        *_steps(("take", 5), ("receive", 6)),
        "reopen",
        "reopen",
        *_steps(("take", 20)),
    ),
}
"""Scripts by name. A step changes nothing if there is a snapshot of its position already."""


class SnapshotSubject(CrashSubject):
    """A snapshot store. Its state is the newest snapshot, or None.

    :param make: makes the store.
    """

    def __init__(self, make: MakeMachineStore) -> None:
        self._make = make

    def recover(self, files: SimulatedFileSystem) -> SnapshotContent | None:
        """Open the store, let it delete leftovers, and load the newest snapshot."""
        store = self._make(files, GatedExecutor())
        outcome(store.open())
        tidy(store)
        return read_newest(store)

    def write_after_recovery(self, files: SimulatedFileSystem) -> SnapshotContent:
        """Take another snapshot."""
        store = self._make(files, GatedExecutor())
        newest = outcome(store.open())
        more = content(newest.point.last.index + 1 if newest is not None else 1)
        write(store, more)
        return more


def tidy(store: IStateMachineStore) -> None:
    """Let the toolkit's store delete what a crash has left, as a node does once it has accepted its data."""
    if isinstance(store, FileStateMachine):
        outcome(store.tidy())


def read_newest(store: IStateMachineStore) -> SnapshotContent | None:
    """Load the newest snapshot of an open store; None if there is none."""
    newest = store.newest()
    if newest is None:
        return None
    reader = store.reader()
    chunks: list[bytes] = []
    while (chunk := outcome(reader.next_chunk())) is not None:
        chunks.append(chunk)
    reader.close()
    return SnapshotContent(newest.point, tuple(chunks), newest.installed)


def write(store: IStateMachineStore, made: SnapshotContent, publish: bool = True) -> None:
    """Write a snapshot, and publish or abort it."""
    writer = store.writer(made.point)
    for chunk in made.chunks:
        outcome(writer.write(chunk))
    if publish:
        outcome(writer.publish())
    else:
        outcome(writer.abort())


def receive(
    store: IStateMachineStore, made: SnapshotContent, then: Literal["publish", "abort", "stop"] = "publish"
) -> None:
    """Receive a snapshot in chunks, as from a leader.

    :param then: how it ends. Before an ``abort`` or a ``stop``, only two thirds of the snapshot arrive.
    """
    manifest, parts = _source(made)
    receiver = store.receiver(manifest)
    size = sum(map(len, parts))
    upto = size if then == "publish" else 2 * size // 3
    while not receiver.complete:
        part, at = receiver.position
        if sum(map(len, parts[:part])) + at >= upto:
            break
        outcome(receiver.write(part, at, parts[part][at : at + _CHUNK_BYTES]))
    if then == "publish":
        outcome(receiver.publish())
    elif then == "abort":
        outcome(receiver.abort())


def _source(made: SnapshotContent) -> tuple[Manifest, list[bytes]]:
    """Return the manifest and the parts of a snapshot, as a leader sends them."""
    files = SimulatedFileSystem()
    nothing = FunctionStateMachine({}, lambda state, command: None)
    store = FileStateMachine("/leader", nothing, file_system=files, executor=InlineExecutor(), part_bytes=_PART)
    outcome(store.open())
    write(store, made)
    reader = store.reader()
    return reader.manifest, [
        outcome(reader.read(part, 0, size)) for part, (size, _) in enumerate(reader.manifest.parts)
    ]


def snapshot_workload(make: MakeMachineStore, steps: Iterable[SnapshotStep | Literal["reopen"]]) -> Workload:
    """Return a workload in which a store is opened, executes these steps, and is closed."""

    def play(files: SimulatedFileSystem) -> Iterator[Sequence[SnapshotContent | None]]:
        newest: SnapshotContent | None = None
        yield [newest]
        store = make(files, GatedExecutor())
        outcome(store.open())
        for step in steps:
            if isinstance(step, str):
                outcome(store.close())
                store = make(files, GatedExecutor())
                outcome(store.open())
                continue
            after = _after(newest, step)
            yield [newest] if after == newest else [newest, after]
            if step.kind in ("take", "abort"):
                write(store, step.content, step.kind == "take")
            elif step.kind == "interrupt":
                receive(store, step.content, "abort")
            else:
                if step.kind == "restart":
                    receive(store, step.content, "stop")
                    outcome(store.close())
                    store = make(files, GatedExecutor())
                    outcome(store.open())
                receive(store, step.content)
            newest = after
            yield [newest]
        outcome(store.close())

    return play


def _after(newest: SnapshotContent | None, step: SnapshotStep) -> SnapshotContent | None:
    if step.kind in ("abort", "interrupt"):
        return newest
    if newest is not None and newest.point.last == step.content.point.last:
        return newest
    return replace(step.content, installed=step.kind != "take")
