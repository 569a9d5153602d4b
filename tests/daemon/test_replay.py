"""``zc.replay``, also while the node goes on writing, and deletes its files."""

from __future__ import annotations

import decimal
import os
import tempfile
import tracemalloc
from typing import Any
from unittest.mock import patch

import pytest

import zlayer_consensus as zc
from tests.kits.applications import library
from tests.kits.cli import segments
from tests.kits.examples import example
from tests.kits.simulated_nodes.real_files import LibraryTestCase
from zlayer_consensus.errors import ApplyFailed, CannotReplay, NoLog, TypesChanged
from zlayer_consensus.storage import RealFileSystem, _history

FEW_FOR_A_REPLAY = {"snapshot_policy": "never", "snapshot_logs_since_last": 1}


class ReplayTests(LibraryTestCase):
    def test_plain_state_is_returned_at_the_end_or_before_an_entry(self) -> None:
        self.start()
        last = self.lend(3)
        self.assertEqual(zc.replay(library.good, self.data), self.node.machine.state)
        self.assertEqual(zc.replay(library.good, self.data, lambda state: state.count, before=last), 2)

    def test_first_applies_entries_that_the_newest_snapshot_covers(self) -> None:
        self.start()
        self.cluster.result(self.node.propose(library.Return("unknown")))
        self.snapshot()
        zc.replay(library.buggy, self.data)
        error = self.assertRaises(ApplyFailed, zc.replay, library.buggy, self.data, first=1)
        self.assertIsInstance(error.__cause__, KeyError)

    def test_machine_of_ones_own_is_returned_itself(self) -> None:
        self.start(library.tally)
        self.lend(2)
        self.assertEqual(zc.replay(library.tally, self.data).count, 2)

    def test_application_that_hands_out_the_machine_of_a_running_node_is_refused(self) -> None:
        machine = library.Tally()
        application = library.tally.replace(state=lambda: machine)
        self.start(application)
        self.lend(2)
        self.assertIn("make a new one", str(self.assertRaises(TypeError, zc.replay, application, self.data)))
        self.assertEqual(machine.count, 2)

    def test_machine_with_a_working_directory_is_read_by_a_function_and_leaves_no_files(self) -> None:
        accounts = example("own_database").application
        self.start(accounts)
        self.cluster.result(self.node.propose(["anna", 5]))
        self.snapshot()
        self.cluster.result(self.node.propose(["anna", 2]))
        (temporary := self.root / "temporary").mkdir()
        self.patch(tempfile, "tempdir", str(temporary))
        self.assertEqual(zc.replay(accounts, self.data, lambda machine: machine.balance("anna")), 7)
        self.assertEqual((self.node.machine.balance("anna"), os.listdir(temporary)), (7, []))
        self.assertRaises(TypeError, zc.replay, accounts, self.data)

    def test_each_command_gets_a_fresh_context_as_at_a_node(self) -> None:
        def apply(state: list[str], _command: None) -> None:
            state.append(str(decimal.Decimal(1) / 3))
            decimal.getcontext().prec = 2

        application = zc.Application(lambda: zc.FunctionStateMachine([], apply))
        self.start(application)
        for _ in range(2):
            self.cluster.result(self.node.propose(None))
        self.assertEqual(zc.replay(application, self.data), self.node.machine.state)

    def test_missing_source_and_own_stores_are_refused(self) -> None:
        self.assertRaises(NoLog, zc.replay, library.good, self.data)
        self.data.mkdir()
        (self.data / "own-log-store").write_text("sqlite_log:make")
        self.assertIn("replay a backup", str(self.assertRaises(CannotReplay, zc.replay, library.good, self.data)))

    @pytest.mark.slow
    def test_memory_does_not_grow_with_the_log(self) -> None:
        application = zc.Application(lambda: zc.FunctionStateMachine({}, lambda _state, _command: None))
        self.start(application, snapshot_policy="never")
        size, count = 100_000, 100
        for _ in range(count):
            self.cluster.result(self.node.propose(bytes(size)))
        zc.replay(application, self.data, before=1)  # imports the modules
        tracemalloc.start()
        self.addCleanup(tracemalloc.stop)
        zc.replay(application, self.data)
        self.assertLess(tracemalloc.get_traced_memory()[1], size * count // 4)


class RefusalTests(LibraryTestCase):
    def refusal(self, old: Any, new: Any) -> str:
        """Return the error of a node that is restarted with another application."""
        self.start(old)
        self.cluster.run(1)
        self.cluster.stop(1)
        self.cluster.application = new
        return str(self.assertRaises(TypesChanged, self.cluster.make, 1))

    def test_other_kind_of_machine_is_refused_with_a_pointer_to_the_replay(self) -> None:
        self.assertRegex(self.refusal(library.good, library.tally), "kind of state has changed.*zc.replay")

    def test_incompatible_types_are_refused_with_a_pointer_to_the_replay(self) -> None:
        new = library.good_2.replace(types=zc.declare_raft_types(library.Lend, int))
        self.assertRegex(self.refusal(library.good, new), "No version may do that.*zc.replay")


class RunningNodeTests(LibraryTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.start(library.tally, max_in_snapshot_log_to_keep=1, **FEW_FOR_A_REPLAY)
        self.lend(10)
        self.snapshot()
        self.lend(40)

    def replace_all_files(self) -> None:
        old = [*segments(self.data), *(self.data / "snap").glob("*-*")]
        for _ in range(3):
            self.lend(15)
            self.cluster.run(1.1)  # the node measures its log
            self.snapshot()
        self.assertEqual([each for each in old if each.exists()], [])

    def replay_while_files_are_replaced(self) -> Any:
        """Replay with a machine whose ``restore`` lets the node go on, before it reads the snapshot."""
        test = self

        class Slow(library.Tally):
            async def restore(self, chunks: Any) -> None:
                test.replace_all_files()
                await super().restore(chunks)

        return zc.replay(library.tally.replace(state=Slow), self.data)

    def test_replay_completes_although_the_node_deletes_its_snapshot_and_its_log_meanwhile(self) -> None:
        self.assertEqual(self.replay_while_files_are_replaced().count, 50)

    @pytest.mark.slow
    def test_deleted_file_that_could_not_be_kept_open_is_not_reported_as_damage(self) -> None:
        self.patch(_history, "_MAX_OPEN_FILES", 1)
        error = self.assertRaises(CannotReplay, self.replay_while_files_are_replaced)
        self.assertIn("meanwhile; try again", str(error))

    @pytest.mark.slow
    def test_files_that_are_replaced_at_any_step_of_opening_the_directory_are_no_damage(self) -> None:
        self.patch(_history, "_RETRY_SECONDS", 0)
        for method in ("list", "read"):
            for step in (1, 2, 3, 5):
                original, calls, before = getattr(RealFileSystem, method), [0], self.loans

                def interleaved(*arguments: Any, original: Any = original, calls: Any = calls, step: int = step) -> Any:
                    found = original(*arguments)
                    calls[0] += 1
                    if calls[0] == step:
                        self.replace_all_files()
                    return found

                with patch.object(_history._OpenFiles, method, interleaved):
                    self.assertIn(zc.replay(library.tally, self.data).count, (before, self.loans))
                self.lend(20)
