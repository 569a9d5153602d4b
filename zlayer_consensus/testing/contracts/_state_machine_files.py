"""The contract of a state machine with files of its own, as tests that any such application can run."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from hashlib import sha256
from typing import Any

from zope.interface.verify import verifyObject

from ...errors import DomainError
from ...storage import ApplyContext, IFileSystem, IStateMachine, IStateMachineFiles, StateFile
from ._state_machine import StateMachineContract

_MANY = 100
"""More calls of ``prepare`` than any machine needs to get ready."""


class StateMachineFilesContract(StateMachineContract):
    """Tests for every :class:`~zlayer_consensus.storage.IStateMachineFiles`, in addition to those for every machine.

    ``make_machine`` returns a machine that is open. All machines of a test use one file system, each with a directory
    of its own. Their calls must complete at once: use an :class:`~zlayer_consensus.storage.InlineExecutor`. Override
    ``state_of``, unless the snapshots of machines in equal states have equal bytes and equal files.

    The commands should fill several files.
    """

    def file_system(self) -> IFileSystem:
        """Return the file system of the machines."""
        raise NotImplementedError

    def snapshot_directory(self) -> str:
        """Return a directory in the same file system, for the links to the files of snapshots."""
        raise NotImplementedError

    def setUp(self) -> None:
        """Count the links from 0."""
        super().setUp()
        self._linked = 0

    # Helpers

    def ready(self, machine: Any, command: Any) -> None:
        """Prepare a machine for a command until it is ready."""
        for _ in range(_MANY):
            waiting = machine.prepare(command)
            if waiting is None:
                return
            self.assertIsNone(self.result_of(waiting))
        self.fail("the machine is never ready")

    def run_commands(self, machine: IStateMachine, commands: Iterable[Any], first: int = 1) -> list[Any]:
        """Apply commands as a node does: the machine is prepared for each of them."""
        results: list[Any] = []
        for index, command in enumerate(commands, first):
            self.ready(machine, command)
            try:
                results.append(machine.apply(command, ApplyContext(index, 1_000_000 + index, 10 * index, self.version)))
            except DomainError as error:
                results.append((type(error), error.reason, error.message, error.details))
        return results

    def start_snapshot(self, machine: Any) -> tuple[Iterator[bytes], Sequence[StateFile]]:
        """Start a snapshot, and link its files, as a store does."""
        pieces = machine.snapshot(self.version)
        return pieces, self.link(self.result_of(machine.sealed()))

    def link(self, files: Sequence[StateFile]) -> list[StateFile]:
        """Create hard links to the files in the snapshot directory, and return them."""
        linked = []
        for file in files:
            self._linked += 1
            path = f"{self.snapshot_directory()}/{self._linked}"
            self.file_system().link(file.path, path)
            linked.append(StateFile(path, file.size, file.digest))
        return linked

    def content(self, file: StateFile) -> bytes:
        """Return the content of a file, after checking its size and digest."""
        data = self.file_system().read(file.path, 0, self.file_system().size(file.path))
        self.assertEqual((len(data), sha256(data).digest()), (file.size, file.digest))
        return data

    # Tests

    def test_provides_the_interface_for_files(self) -> None:
        """The machine has the methods of the interface, with their arguments."""
        self.assertTrue(verifyObject(IStateMachineFiles, self.make_machine()))

    def test_files_are_used(self) -> None:
        """The commands create files; otherwise these tests would check nothing."""
        machine = self.make_machine()
        self.run_commands(machine, self.commands())
        self.assertNotEqual(self.start_snapshot(machine)[1], [])

    def test_apply_does_not_need_preparation(self) -> None:
        """Preparation is optional, and changes neither results nor the visible state."""
        prepared, other = self.make_machine(), self.make_machine()
        for index, command in enumerate(self.commands(), 1):
            before = self.state_of(prepared)
            self.ready(prepared, command)
            self.assertEqual(self.state_of(prepared), before)
            expected = StateMachineContract.run_commands(self, other, [command], index)
            self.assertEqual(StateMachineContract.run_commands(self, prepared, [command], index), expected)
        self.assertEqual(self.state_of(prepared), self.state_of(other))

    def test_sealed_files_never_change(self) -> None:
        """The files of a snapshot do not change after ``sealed``, whatever commands follow."""
        machine = self.make_machine()
        named: list[tuple[StateFile, bytes]] = []
        for index, command in enumerate(self.commands(), 1):
            self.run_commands(machine, [command], index)
            pieces, files = self.start_snapshot(machine)
            named += [(file, self.content(file)) for file in files]
            pieces.close()  # type: ignore[attr-defined]
        for file, data in named:
            self.assertEqual(self.content(file), data)

    def test_files_stay_until_the_snapshot_is_closed(self) -> None:
        """The files of a snapshot keep their paths until it is closed, also after its last chunk was read."""
        before, after = self.halves()
        machine: Any = self.make_machine()
        self.run_commands(machine, before)
        pieces = machine.snapshot(self.version)
        files = self.result_of(machine.sealed())
        self.run_commands(machine, after, len(before) + 1)
        list(pieces)
        self.run_commands(machine, self.commands(), len(before) + len(after) + 1)
        for file in files:
            self.content(file)
        pieces.close()
        pieces.close()

    def test_restored_machine_has_names_of_its_own(self) -> None:
        """A restored machine needs neither the files of the snapshot nor the machine that made it."""
        before, after = self.halves()
        machine: Any = self.make_machine()
        self.run_commands(machine, before)
        expected = self.state_of(machine)
        pieces, files = self.start_snapshot(machine)
        restored: Any = self.make_machine()
        self.restore_into(restored, list(pieces), files)
        pieces.close()  # type: ignore[attr-defined]
        for file in files:
            self.file_system().remove(file.path)
        self.run_commands(machine, after, len(before) + 1)
        self.assertEqual(self.state_of(restored), expected)
        self.run_commands(restored, after, len(before) + 1)
        self.assertEqual(self.state_of(restored), self.state_of(machine))

    def test_snapshot_of_a_restored_machine(self) -> None:
        """A snapshot of a restored machine has the restored state and all later changes."""
        before, after = self.halves()
        machine = self.make_machine()
        self.run_commands(machine, before)
        pieces, files = self.start_snapshot(machine)
        restored, again = self.make_machine(), self.make_machine()
        self.restore_into(restored, list(pieces), files)
        self.run_commands(restored, after, len(before) + 1)
        pieces, files = self.start_snapshot(restored)
        self.restore_into(again, list(pieces), files)
        self.assertEqual(self.state_of(again), self.state_of(restored))

    def test_other_files_are_refused(self) -> None:
        """A snapshot is refused unless it comes with exactly the files that it was made with."""
        machine = self.make_machine()
        self.run_commands(machine, self.commands())
        pieces, files = self.start_snapshot(machine)
        chunks = list(pieces)
        for wrong in (files[:-1], [*files, files[0]]):
            try:
                self.restore_into(self.make_machine(), chunks, wrong)
            except Exception:
                continue
            self.fail("a snapshot was restored with other files than its own")

    def test_close_is_idempotent(self) -> None:
        """A machine can be closed twice, and in the middle of a snapshot."""
        machine: Any = self.make_machine()
        self.run_commands(machine, self.commands())
        pieces, _ = self.start_snapshot(machine)
        next(pieces, None)
        self.result_of(machine.close())
        self.result_of(machine.close())
        pieces.close()  # type: ignore[attr-defined]
