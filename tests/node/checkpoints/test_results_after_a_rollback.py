"""Nothing that a machine computes after a rollback leaves the node."""

from __future__ import annotations

import attrs
from twisted.internet.defer import Deferred

from tests.kits.applications.journals import Rows, Write, release
from tests.kits.applications.kept_journals import KeptJournal, NotesVersions
from tests.kits.simulated_nodes.kept_files import KeptTestCase
from tests.kits.simulated_nodes.node_cluster import parts
from zlayer_consensus.errors import DomainError, NodeStopped, OutcomeUnknown
from zlayer_consensus.node._snapshots._sqlite import OwnCommits
from zlayer_consensus.raft import EntryKind, NewEntry


class CountsRows(KeptJournal):
    """Computes from its rows, and not from what it has in memory. The key ``count`` first causes a rollback."""

    def apply(self, command, context):
        if command.key != "count":
            return super().apply(command, context)
        self.db.rollback()
        return len(self.keys())

    def state_digest(self):
        return " ".join(["rows", *self.keys()]).encode()


def keys_after_a_rollback(journal: KeptJournal) -> list[str]:
    """Like a reader that catches the error of a statement at which SQLite has rolled back, and tries another."""
    journal.db.rollback()
    return journal.keys()


class RollbackTests(KeptTestCase):
    def start_with(self, **functions: object) -> None:
        """Start a node that has committed the row ``a``, and has only acknowledged the row ``b``."""
        self.start(CountsRows)
        if functions:
            self.cluster.stop(1)
            self.cluster.application = release(CountsRows).replace(**functions)
            self.restart()
        self.write_and_wait("a")
        self.write("b")

    def assert_stopped(self) -> None:
        self.assertIn("has rolled back", str(self.cause()))

    def request_digest(self, *commands: Write) -> None:
        """Have the node apply the commands and a request for a digest in one slice."""
        types = self.cluster.application.types
        entries = [NewEntry(types.encode_request(each), EntryKind.COMMAND) for each in commands]
        parts(self.node).driver.propose([*entries, NewEntry(b"", EntryKind.DIGEST)])

    def test_command_that_rolls_back_has_no_result_for_its_caller_or_a_subscriber(self) -> None:
        self.start_with()
        changes = []
        self.node.on_state_change(changes.append)
        self.cluster.error(self.node.propose(Write("count")), OutcomeUnknown)
        self.assertEqual(changes, [])
        self.assert_stopped()

    def test_reader_that_rolls_back_has_no_result(self) -> None:
        self.start_with()
        self.cluster.error(self.node.read_state(keys_after_a_rollback), NodeStopped)
        self.assert_stopped()

    def test_query_that_rolls_back_has_no_result_and_no_refusal(self) -> None:
        def rows(journal, query):
            journal.db.rollback()
            return journal.rows()

        def refusal(journal, query):
            raise DomainError("no_such_row", str(keys_after_a_rollback(journal)))

        for query in (rows, refusal):
            self.start_with(query=query)
            self.cluster.error(self.node.query(Rows()), NodeStopped)
            self.assert_stopped()

    def test_query_that_waits_during_a_rollback_has_no_result(self) -> None:
        pause: Deferred[None] = Deferred()
        self.start_with(query=lambda journal, _: pause.addCallback(lambda _: journal.rows()))
        asking = self.node.query(Rows(), stale=True)
        self.machine().db.rollback()
        pause.callback(None)
        self.cluster.error(asking, NodeStopped)
        self.assert_stopped()

    def test_stale_read_that_rolls_back_during_on_version_is_not_hidden_by_its_commit(self) -> None:
        pause: Deferred[None] = Deferred()

        class Waits(NotesVersions):
            async def on_version(self, context):
                super().on_version(context)
                await pause
                self.checkpoint(b"")

        self.start(NotesVersions)
        self.write("a")
        self.cluster.stop(1)
        self.restart(Waits, version=2)
        self.cluster.until(lambda: self.machine().count == 2)
        reading = self.node.read_state(keys_after_a_rollback, stale=True)
        pause.callback(None)
        self.cluster.error(reading, NodeStopped)
        self.assert_stopped()

    def test_rollback_is_not_blamed_on_check_command(self) -> None:
        self.start_with(check_command=lambda *_: None)
        self.machine().db.rollback()
        self.cluster.error(self.node.propose(Write("c")), NodeStopped)
        self.assertEqual(self.logged("check_command"), [])
        self.assert_stopped()

    def test_command_whose_check_meets_a_rollback_goes_to_the_next_leader(self) -> None:
        def check(journal, command, quota) -> None:
            if command.key == "d" and journal is faulty:
                journal.db.rollback()

        faulty = None
        self.start(CountsRows, ids=(1, 2, 3))
        self.cluster.application = release(CountsRows).replace(check_command=check)
        self.restart()
        self.cluster.settle()
        self.cluster.result(self.cluster.leader().transfer_leadership(1))
        self.write_and_wait("a")
        self.write("b")
        faulty = self.machine()
        for call in [self.cluster.nodes[2].propose(Write(key)) for key in "cde"]:
            self.cluster.result(call)
        self.assertEqual(self.keys(2), "a b c d e")
        self.assert_stopped()

    def test_state_is_not_hashed_after_a_rollback(self) -> None:
        self.start_with()
        self.machine().db.rollback()
        self.request_digest()
        self.assert_stopped()
        self.assertNotIn(b"rows a", [each.digest for each in parts(self.node).replica.report_digests().digests])

    def test_digest_that_rolls_back_after_a_commit_by_the_machine_itself_loses_nothing(self) -> None:
        self.start_with()
        self.machine().db.commit()
        self.patch(self.machine(), "state_digest", lambda: self.machine().db.rollback() or b"digest")
        self.request_digest(Write("c"))
        self.cluster.settle()
        self.assertEqual(self.keys(), "a b c")

    def test_connection_in_a_slot_is_watched(self) -> None:
        self.start_with()
        db = self.machine().db
        commits = OwnCommits()
        commits.watch(attrs.make_class("Machine", ["db"], slots=True)(db))
        db.commit()
        self.assertFalse(commits.has_begun_again())
        db.execute("DELETE FROM checkpoint")
        self.assertTrue(commits.has_begun_again())
