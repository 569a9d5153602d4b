"""A store of snapshots with values on disk, whose power fails at every operation: what is found is whole."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator, Iterator
from typing import Any

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.crashes import PowerFailure, fail_power
from tests.kits.kv_files import Commands, apply, make_machine
from tests.kits.snapshots import point
from zlayer_consensus.errors import InvariantBroken, StorageFull
from zlayer_consensus.kv import KeyValueMachine
from zlayer_consensus.kv.disk import FileKeyValueMachine
from zlayer_consensus.storage import FileStateMachine, InlineExecutor, Manifest
from zlayer_consensus.testing import SimulatedFileSystem, restore_snapshot
from zlayer_consensus.testing.crashes._logs import outcome

VALUES = "/data/values"
HISTORY = 12
KEEPS: list[Any] = ["none", "all", "prefix", random.Random(1), random.Random(2)]


def commands(count: int) -> list[bytes]:
    draw = Commands("crash", keys=6, largest=120)
    return [draw.next() for _ in range(count)]


class Process:
    """One run of a process: a store and its machine, from the newest snapshot on, and the log behind it."""

    def __init__(self, files: SimulatedFileSystem, log: list[bytes]) -> None:
        self.files = files
        self.log = log
        self.clock = Clock()
        self.index = 0
        self.machine: FileKeyValueMachine = make_machine(
            files, self.clock, directory=VALUES, file_bytes=400, history_changes=HISTORY, history_bytes=0
        )
        self.store = FileStateMachine("/data", self.machine, executor=InlineExecutor(), file_system=files)

    def open(self) -> int:
        """Open the store, load the newest snapshot, and return its index; 0 if there is none."""
        if outcome(self.store.open()) is not None:
            self.load()
        return self.index

    def load(self) -> None:
        reader = self.store.reader()

        async def chunks() -> AsyncIterator[bytes]:
            while (chunk := await reader.next_chunk()) is not None:
                yield chunk

        outcome(restore_snapshot(self.machine, chunks(), reader.files))
        reader.close()
        self.index = self.machine.index

    def apply(self, until: int) -> None:
        """Apply the log up to an index."""
        while self.index < until:
            self.index += 1
            apply(self.machine, self.log[self.index - 1], self.index)

    def snapshot(self) -> None:
        pieces, sealed = self.machine.snapshot(), self.machine.sealed()
        writer = self.store.writer(point(self.index))
        try:
            for piece in pieces:
                outcome(writer.write(piece))
            outcome(writer.publish(outcome(sealed)))
        finally:
            pieces.close()  # type: ignore[attr-defined]

    def compact(self) -> None:
        for _ in range(40):
            self.clock.advance(1)
            failed = self.machine._storage.failure
            if failed is not None:
                raise failed

    def close(self) -> None:
        outcome(self.store.close())


class FileCrashTests(SynchronousTestCase):
    """S-15, S-24, H-66, J-80, J-90, J-91: the newest snapshot or the one before, each with the values of its moment."""

    def setUp(self) -> None:
        self.log = commands(70)
        self.models: dict[int, KeyValueMachine] = {}
        self.indexes: tuple[int, ...] = ()

    def model(self, index: int) -> KeyValueMachine:
        """The machine in memory after so many commands."""
        if index not in self.models:
            model = KeyValueMachine(history_changes=HISTORY, history_bytes=0)
            for at in range(index):
                apply(model, self.log[at], at + 1)
            self.models[index] = model
        return self.models[index]

    def disk(self) -> SimulatedFileSystem:
        files = SimulatedFileSystem()
        files.mkdir("/data")
        files.sync_dir("/")
        return files

    def assert_state(self, process: Process) -> None:
        """Every value, of the present and the past, is that of the machine in memory."""
        model, machine = self.model(process.index), process.machine
        self.assertEqual((machine.digest(), machine.index), (model.digest(), model.index))
        self.assertEqual(machine.compacted_revision, model.compacted_revision)
        for revision in range(model.compacted_revision, model.revision + 1):
            self.assertEqual(outcome(machine.range(revision=revision)), model.range(revision=revision))

    def reopen(self, files: SimulatedFileSystem, allowed: set[int]) -> None:
        """Start again: what is found must be allowed, and the machine must go on from it as all others do."""
        process = Process(files, self.log)
        self.assertIn(process.open(), allowed)
        self.assert_state(process)
        self.assertEqual(len(files.list(VALUES)), len(process.machine._log.files))
        process.apply(len(self.log))
        self.assert_state(process)
        process.snapshot()
        process.close()
        again = Process(files.crash("none"), self.log)
        self.assertEqual(again.open(), len(self.log))
        self.assert_state(again)

    def everywhere(self, story: Any, prepared: SimulatedFileSystem, before: int) -> None:
        """Let the power fail before each operation of a story, and start again on each different disk that is left.

        The story is a generator that yields the index of each snapshot when it is published.
        """
        seen: set[Any] = set()
        for nth in range(1, 3000):
            files = prepared.crash(process_only=True)
            published = {before}
            ended = self.run_until(files, story, nth, published)
            for keep in KEEPS if nth % 3 == 0 or ended else KEEPS[nth % 2 :: 2]:
                # What was being published may be there; what was published must be, or what followed it.
                last = max(published)
                following = {index for index in self.indexes if index >= last}
                allowed = following if not ended else {last}
                left = files.crash(keep)
                if (case := (left.image(), frozenset(allowed))) not in seen:
                    seen.add(case)
                    self.reopen(left, allowed)
            if ended:
                self.assertGreater(nth, 60)
                return
        self.fail("the story never ended")

    def run_until(self, files: SimulatedFileSystem, story: Any, nth: int, published: set[int]) -> bool:
        fail_power(files, nth)
        try:
            for index in story(Process(files, self.log)):
                published.add(index)
        except (PowerFailure, InvariantBroken):  # the machine takes it for a defect of its own
            return False
        finally:
            files.before = None
        return True

    # Stories

    def first_snapshots(self, process: Process) -> Iterator[int]:
        process.open()
        for index in (8, 14):
            process.apply(index)
            process.snapshot()
            yield index
        process.close()

    def restart_and_snapshot(self, process: Process) -> Iterator[int]:
        process.open()
        process.apply(34)
        process.snapshot()
        yield 34
        process.close()

    def compaction(self, process: Process) -> Iterator[int]:
        process.open()
        process.apply(44)
        process.compact()
        process.apply(50)
        process.snapshot()
        yield 50
        process.close()

    def installation(self, process: Process) -> Iterator[int]:
        process.open()
        receiver = process.store.receiver(self.manifest)
        for part, data in enumerate(self.parts):
            for offset in range(0, len(data), 300):
                outcome(receiver.write(part, offset, data[offset : offset + 300]))
        outcome(receiver.publish())
        yield 60
        process.load()
        process.apply(64)
        process.snapshot()
        yield 64
        process.close()

    # Tests

    def test_first_snapshots(self) -> None:
        self.indexes = (0, 8, 14)
        self.everywhere(self.first_snapshots, self.disk(), 0)

    def test_restart_and_snapshot(self) -> None:
        files = self.with_snapshots(self.disk())
        self.indexes = (28, 34)
        self.everywhere(self.restart_and_snapshot, files, 28)

    def test_compaction(self) -> None:
        """Files that snapshots name are rewritten, and go: the snapshots have their own names for them."""
        files = self.with_snapshots(self.disk())
        self.indexes = (28, 50)
        self.everywhere(self.compaction, files, 28)

    def test_installation(self) -> None:
        """A leader's snapshot is received, loaded in the place of the state, and the node goes on from it."""
        leader = Process(self.disk(), self.log)
        leader.open()
        leader.apply(60)
        leader.snapshot()
        reader = leader.store.reader()
        self.manifest = reader.manifest
        self.assertGreater(self.manifest.files, 1)
        self.parts = [outcome(reader.read(part, 0, size)) for part, (size, _) in enumerate(self.manifest.parts)]
        files = self.with_snapshots(self.disk())
        self.indexes = (28, 60, 64)
        self.everywhere(self.installation, files, 28)

    def with_snapshots(self, files: SimulatedFileSystem) -> SimulatedFileSystem:
        process = Process(files, self.log)
        process.open()
        for index in (20, 28):
            process.apply(index)
            process.snapshot()
        process.close()
        return files

    def test_operations_that_fail(self) -> None:
        """What fails is reported, and leaves the snapshots that there are."""
        prepared = self.with_snapshots(self.disk())
        for operation in ("create", "write", "sync", "link", "rename", "sync_dir", "remove", "mkdir"):
            for nth in range(1, 60):
                files = prepared.crash(process_only=True)
                process = Process(files, self.log)
                process.open()
                files.fail(operation, nth)
                failed = False
                try:
                    process.apply(50)
                    process.compact()
                    process.snapshot()
                except Exception:
                    failed = True
                files.fail("nothing")
                files.before = None
                self.reopen(files.crash("none"), {28, 50} if failed else {50})
                if not failed and operation in files._faults:
                    break  # it came to its end before the nth
            else:
                self.fail(f"{operation} never failed to fail")

    def test_full_disk(self) -> None:
        """S-11: whatever room there is, the snapshots are there, and with room again the node goes on."""
        prepared = self.with_snapshots(self.disk())
        used = prepared.used()
        for room in range(0, 9000, 150):
            files = prepared.crash(process_only=True)
            process = Process(files, self.log)
            process.open()
            files.capacity = used + room
            process.apply(50)
            waits = process.machine.full  # else the snapshot does, for the values
            try:
                if not waits:
                    process.snapshot()
            except StorageFull:
                waits = True
            if not waits:
                self.assertGreater(room, 500)
                self.assertIsInstance(process.store.newest(), Manifest)
                break
            crashed = files.crash("none")
            crashed.capacity = None
            self.reopen(crashed, {28})
        else:
            self.fail("it never fitted")
