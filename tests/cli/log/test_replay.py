"""``zconsensus log replay`` on the directories and backups of nodes."""

from __future__ import annotations

import json
from copy import deepcopy
from dataclasses import dataclass, field
from itertools import product
from random import Random
from typing import Any

import pytest
from click.testing import Result

import zlayer_consensus as zc
from tests import DOCS
from tests.kits.applications import library
from tests.kits.applications.excluded import KEY
from tests.kits.applications.library import Lend, Return
from tests.kits.cli import flip, records, segments
from tests.kits.simulated_nodes.node_cluster import problems_of
from tests.kits.simulated_nodes.real_files import LibraryTestCase, release
from zlayer_consensus.cli._log._state import _values
from zlayer_consensus.cli._plain import plain
from zlayer_consensus.errors import ReplayDiverged, SessionSequenceReused
from zlayer_consensus.node import CommandApplied, ConsensusNode, OfflineReplica, TimerFired


class ReplayTestCase(LibraryTestCase):
    def replay(self, *options: object, name: str = "good", source: object = None, exit_code: int = 0) -> Result:
        """Run a replay, and check that it has changed no file."""
        source = source or self.data
        return self.run_log("replay", source, "--application", release(name), *options, exit_code=exit_code)

    def outcomes(self, *options: object, **others: Any) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self.replay("--json", *options, **others).stdout.splitlines()]


@dataclass
class Closed(zc.DomainError):
    until: int


class OutcomeTests(ReplayTestCase):
    @pytest.mark.slow
    def test_each_command_is_printed_with_its_caller_and_its_result_or_refusal(self) -> None:
        self.start()
        session = self.cluster.result(self.node.register_session(owner="desk"))
        self.cluster.result(self.node.propose(Lend("Emma", "anna"), session=session, sequence=1))
        self.cluster.error(self.node.propose(Lend("Emma", "bert")), zc.DomainError)
        self.cluster.run(library.LOAN_MS / 1000 + 1)
        found = self.replay()
        self.assertEqual(
            [line.partition("Z  ")[2] for line in found.stdout.splitlines()],
            [
                "Lend(book='Emma', reader='anna') by desk -> 1",
                "Lend(book='Emma', reader='bert') -> refused, lent: Emma is lent",
                "TIMER -> ['Emma']",
            ],
        )
        self.assertIn("the replay starts from the initial state", found.stderr)

    def test_session_in_the_snapshot_keeps_its_commands_from_being_applied_again(self) -> None:
        self.start()
        session = self.cluster.result(self.node.register_session(owner="desk"))
        self.cluster.result(self.node.propose(Lend("Emma", "anna"), session=session, sequence=1))
        self.snapshot()
        self.cluster.result(self.node.propose(Lend("Emma", "anna"), session=session, sequence=1))
        self.cluster.error(self.node.propose(Return("Emma"), session=session, sequence=1), SessionSequenceReused)
        found = [(each["caller"], each["outcome"], each.get("error")) for each in self.outcomes()]
        self.assertEqual(found, [("desk", "repeated", None), ("desk", "rejected", "session_sequence_reused")])

    def test_refusal_whose_class_has_fields_of_its_own_is_printed_as_its_caller_gets_it(self) -> None:
        def refuse(_context: object) -> None:
            raise Closed(until=9)

        self.start()
        library.CALLS.append(refuse)
        self.cluster.error(self.node.propose(Return("Emma")), zc.DomainError)
        [found] = self.outcomes()
        self.assertEqual(found["refusal"], {"reason": "Closed", "message": "Closed: until=9", "details": {"until": 9}})
        page = (DOCS / "reference" / "log-tool.rst").read_text(encoding="utf-8")
        self.assertEqual([key for key in found if f"``{key}``" not in page], [])

    def test_refusal_with_an_excluded_field_is_printed_whole_and_without_its_mark(self) -> None:
        def refuse(_context: object) -> None:
            raise zc.DomainError("taken", "no", {"key": KEY})

        self.start()
        library.CALLS.append(refuse)
        self.cluster.error(self.node.propose(Return("Emma")), zc.DomainError)
        [found] = self.outcomes()
        self.assertEqual(found["refusal"]["details"], {"key": {"door": "front", "cut": "secret"}})

    def test_what_apply_prints_is_repeated_but_does_not_get_into_the_output(self) -> None:
        self.start()
        self.lend()
        library.CALLS.append(lambda _context: print("a side effect"))
        found = self.replay("--json")
        self.assertEqual((json.loads(found.stdout)["result"], found.stderr.count("a side effect")), (1, 1))

    def test_interrupt_inside_apply_is_not_blamed_on_the_application(self) -> None:
        def interrupt(_context: object) -> None:
            raise KeyboardInterrupt

        self.start()
        self.lend()
        library.CALLS.append(interrupt)
        self.assertNotIn("failed", self.replay(exit_code=130).output)

    def test_dump_refuses_the_option_changes_and_names_the_replay(self) -> None:
        self.start()
        self.assertIn("zconsensus log replay", self.run_log("dump", self.data, "--changes", exit_code=2).stderr)


@dataclass
class Folder:
    parent: Any = None
    children: list[Any] = field(default_factory=list)


class Unprintable:
    def __repr__(self) -> str:
        raise RuntimeError("no text")


def _odd_value(name: str) -> object:
    root = Folder()
    root.children.append(Folder(root))
    deep: list[Any] = []
    for _ in range(5000):
        deep = [deep]
    return {"cycle": root, "deep": deep, "digits": 16**5000, "unprintable": Unprintable()}[name]


def _apply_odd(state: dict[str, Any], command: list[str]) -> object:
    what, name = command
    if what == "refuse":
        raise zc.DomainError("odd", "it is odd", {"value": _odd_value(name)})
    if what == "store":
        state[name] = _odd_value(name)
    return _odd_value(name) if what == "return" else None


odd = zc.Application(lambda: zc.FunctionStateMachine({}, _apply_odd))


class OddValueTests(ReplayTestCase):
    """A node goes on after such values, and they may be the bug that the user looks for."""

    NAMES = ("cycle", "deep", "digits", "unprintable")

    def output(self, *options: str) -> list[str]:
        return self.run_log("replay", self.data, "--application", f"{__name__}:odd", *options).stdout.splitlines()

    @pytest.mark.slow
    def test_result_or_refusal_that_cannot_be_shown_does_not_end_the_replay(self) -> None:
        self.start(odd)
        for command in product(("return", "refuse"), self.NAMES):
            self.cluster.outcome(self.node.propose(list(command)))
        self.assertIn("-> (a value of type Unprintable cannot be shown: RuntimeError)", self.output()[3])
        outcomes = [json.loads(line)["outcome"] for line in self.output("--json")]
        self.assertEqual(outcomes, ["applied"] * 4 + ["refused"] * 4)

    def test_state_that_no_snapshot_could_save_is_shown(self) -> None:
        self.start(odd, snapshot_policy="never", digest_interval=0)
        for name in self.NAMES:
            self.cluster.result(self.node.propose(["store", name]))
        lines = self.output("--state")
        self.assertIn("state['cycle'].children[0].parent = (the same object as state['cycle'])", lines)
        self.assertIn(f"state['digits'] = {16**5000:#x}", lines)


class SubscriberTests(ReplayTestCase):
    def watch(self, node: ConsensusNode) -> None:
        """Record what a subscriber of a node sees, and the node's state at that moment."""

        def seen(change: Any) -> None:
            if isinstance(change, CommandApplied | TimerFired):
                error = getattr(change, "error", None)
                outcome = ("refused", error.reason) if error else ("applied", plain(change.result))
                self.seen[node.node_id][change.index] = outcome, deepcopy(node.machine.state)

        node.on_state_change(seen)

    @pytest.mark.slow
    def test_outcomes_and_states_equal_those_that_the_subscribers_of_each_member_saw(self) -> None:
        """The history has timers, repetitions, snapshots, digests, new leaders, and a rise of the version."""
        self.start(ids=(1, 2, 3), digest_interval=1.0)
        cluster, random = self.cluster, Random(1)
        self.seen: dict[int, dict[int, Any]] = {node_id: {} for node_id in cluster.nodes}
        for node in cluster.nodes.values():
            self.watch(node)
        session, directories = cluster.result(self.node.register_session()), 0
        for step in range(1, 601):
            book = f"book-{random.randrange(20)}"
            command = random.choice([Lend(book, random.choice("abc")), Return(book)])
            for _ in range(random.choice([1, 1, 2])):
                node = cluster.nodes[random.randint(1, 3)]
                cluster.outcome(node.propose(command, session=session, sequence=step))
            cluster.run(random.choice([0, 0, 0.2]))
            if step in (150, 250, 350):
                cluster.application = library.good_2
                cluster.stop(step // 100)
                self.watch(cluster.make(step // 100))
                cluster.leader()
            if step % 100 == 0:
                for node_id, node in cluster.nodes.items():
                    self.compare(node_id, random)
                    cluster.result(node.snapshot())
                    directories += 1
        self.assertEqual((cluster.leader().metrics().cluster_version, directories), (2, 18))

    def compare(self, node_id: int, random: Random) -> None:
        self.cluster.settle()
        directory, seen = self.root / f"node-{node_id}", self.seen[node_id]
        note = self.replay(name="good_2", source=directory).stderr.splitlines()[0]
        first = int(note.rpartition(" ")[2]) if "--from" in note else 1
        found = {
            each["index"]: (each["outcome"], each["refusal"]["reason"] if "refusal" in each else each["result"])
            for each in self.outcomes("--from", first, name="good_2", source=directory)
            if each["kind"] == "outcome" and each["outcome"] != "repeated"
        }
        self.assertEqual(found, {index: outcome for index, (outcome, _) in seen.items() if index >= first})
        self.assertGreater(len(found), 40)
        for index in random.sample(sorted(found), 4):
            self.assertEqual(zc.replay(library.good_2, directory, before=index + 1), seen[index][1])


class FailureTests(ReplayTestCase):
    @pytest.mark.slow
    def test_failing_entry_beyond_the_commit_index_on_disk_is_shown_with_its_traceback(self) -> None:
        self.start(library.buggy)
        self.lend()
        index = self.stop_with_bug()
        [log] = self.of_kind("log", "stat", self.data)
        self.assertLess(log["committed"], index)
        found = self.replay(name="buggy", exit_code=9)
        self.assertRegex(found.stdout, rf"\n{index} .* Return\(book='unknown'\) -> failed\n$")
        self.assertRegex(found.stderr, r"(?s)may not be committed.*Traceback.*del library.loans.*KeyError: 'unknown'")
        last = self.outcomes()[-1]
        self.assertEqual((last["index"], last["outcome"], last["committed"]), (index, "applied", False))

    def test_state_before_the_failing_entry_can_be_shown(self) -> None:
        self.start(library.buggy)
        self.lend()
        found = self.replay("--state", "--before", self.stop_with_bug(), name="buggy")
        self.assertIn("state.loans['book-1'].reader = 'anna'\n", found.stdout)

    @pytest.mark.slow
    def test_release_that_changes_the_past_fails_at_a_recorded_digest(self) -> None:
        self.start(digest_interval=0.5)
        self.lend()
        self.cluster.run(2)
        self.snapshot()
        self.replay(name="unguarded")
        self.replay("--from", 1)
        self.assertIn("computes another state", self.replay("--from", 1, name="unguarded", exit_code=9).stderr)

    def lend_between_digests(self) -> list[int]:
        """Lend four books, with a comparison of the state after each; return the indexes of the loans."""
        self.start(digest_interval=0.5, snapshot_policy="never")
        loans = []
        for _ in range(4):
            loans.append(self.lend())
            self.cluster.run(1.2)
        return loans

    def test_state_is_hashed_only_at_the_newest_digest_in_the_range(self) -> None:
        loans = self.lend_between_digests()
        hashed = []
        digest = OfflineReplica._digest
        self.patch(OfflineReplica, "_digest", lambda replica: hashed.append(replica._state.index) or digest(replica))

        for before, after in ((self.node.metrics().last_applied + 1, loans[3]), (loans[2], loans[1])):
            hashed.clear()
            notes = self.replay("--before", before).stderr
            [index] = hashed
            self.assertTrue(after < index < before)
            self.assertIn(f"compared with the newest recorded digest, after entry {index}\n", notes)

    def test_replay_says_if_no_digest_is_compared(self) -> None:
        self.start(digest_interval=0)
        self.lend()
        self.assertIn("so the state is not compared", self.replay().stderr)

    def test_error_names_the_first_digest_that_differs(self) -> None:
        loans = self.lend_between_digests()
        error = self.assertRaises(ReplayDiverged, zc.replay, library.unguarded, self.data)
        self.assertTrue(loans[0] < error.index < loans[1])

        found = self.replay(name="unguarded", exit_code=9)
        self.assertIn(f"after entry {error.index} the digest is", found.stderr)
        self.assertEqual(found.stdout.count("Lend("), 4)

    def test_exception_in_restore_is_the_fault_of_the_application_and_no_damage(self) -> None:
        self.start(library.tally)
        self.lend()
        self.snapshot()
        self.assertRegex(self.replay(name="fails_in_restore", exit_code=9).stderr, "(?s)Traceback.*unknown format")

    @pytest.mark.slow
    def test_machine_that_waits_gets_a_message_that_says_so(self) -> None:
        self.start(library.tally)
        self.lend()
        self.snapshot()
        for name, options in (("waits_in_restore", ()), ("waits_in_on_version", ("--from", 1))):
            found = self.replay(*options, name=name, exit_code=2)
            self.assertRegex(found.stderr, "error: the state machine waits for a thread or a timer")

    @pytest.mark.slow
    def test_release_that_a_node_would_refuse_is_refused_but_can_replay_up_to_the_rise_of_the_version(self) -> None:
        self.start(snapshot_policy="never")
        last = self.lend()
        self.cluster.stop(1)
        self.cluster.application = library.good_2
        node = self.cluster.make(1)
        self.cluster.until(lambda: node.metrics().cluster_version == 2)
        self.replay(exit_code=15)
        self.replay("--before", last + 1)
        self.assertIn("kind of state", self.replay(name="tally", exit_code=15).stderr)

    @pytest.mark.slow
    def test_damaged_record_is_reported_as_damage(self) -> None:
        self.start(snapshot_policy="never")
        self.lend(40)
        self.cluster.stop(1)
        oldest = segments(self.data)[0]
        flip(oldest, [each for each in records(oldest) if each.entries][-1].position + 70)
        self.assertIn(f"{oldest} is damaged", self.replay(exit_code=5).stderr)


class RangeTests(ReplayTestCase):
    @pytest.mark.slow
    def test_replay_starts_from_the_newest_snapshot_that_precedes_the_wanted_entry(self) -> None:
        self.start(max_in_snapshot_log_to_keep=1, snapshot_policy="never", snapshot_logs_since_last=30)
        _, _, older, newer = ((self.lend(30), self.snapshot())[1] for _ in range(4))
        self.lend()
        for options, start in (((), newer), (("--from", newer), older), (("--before", newer), older)):
            self.assertIn(f"starts from the snapshot of entry {start}", self.replay(*options).stderr)
        self.assertIn(f"--from can go back to entry {older + 1}", self.replay().stderr)
        found = self.outcomes("--from", newer - 2, "--before", newer)
        self.assertEqual([each["index"] for each in found], [newer - 2, newer - 1])
        for option in ("--from", "--before"):
            refusal = self.replay(option, older, exit_code=2).stderr
            self.assertIn(f"the earliest entry that a replay can reach is {older + 1}", refusal)
            self.assertIn("it ends with entry", self.replay(option, 1000, exit_code=2).stderr)

    @pytest.mark.slow
    def test_member_that_was_sent_a_snapshot_goes_back_only_to_that(self) -> None:
        self.start(ids=(1, 2, 3), max_in_snapshot_log_to_keep=0)
        self.lend(3)
        away = self.cluster.followers()[0].node_id
        self.cluster.stop(away)
        self.lend(3)
        sent = self.snapshot()
        self.cluster.make(away)
        self.cluster.settle()
        refusal = self.replay("--from", 1, source=self.root / f"node-{away}", exit_code=2).stderr
        self.assertIn(f"can reach is {sent + 1}", refusal)

    @pytest.mark.slow
    def test_entries_that_a_new_leader_has_replaced_are_not_applied(self) -> None:
        self.start(ids=(1, 2, 3))
        old = self.node
        self.lend()
        self.cluster.isolate(old)
        _ = old.propose(Lend("lost", "anna"), retry=False).addErrback(lambda _: None)
        self.node = self.cluster.leader(among=set(self.cluster.nodes) - {old.node_id})
        directory = self.root / f"node-{old.node_id}"
        self.assertIn("'lost'", self.replay(source=directory).stdout)
        self.lend()
        self.cluster.network.heal()
        self.cluster.settle()
        books = [each["payload"]["book"] for each in self.outcomes(source=directory) if each["type"] == "command"]
        self.assertEqual(books, ["book-1", "book-2"])

    @pytest.mark.slow
    def test_backup_is_replayed_from_its_snapshot(self) -> None:
        self.start(snapshot_policy="never")
        self.lend()
        saved = self.snapshot()
        self.lend()
        backup = self.backup()
        self.assertEqual([each["result"] for each in self.outcomes(source=backup)], [2])
        self.assertIn(f"can reach is {saved + 1}", self.replay("--from", 1, source=backup, exit_code=2).stderr)
        flip(backup, backup.stat().st_size - 40)
        self.replay(source=backup, exit_code=5)

    @pytest.mark.slow
    def test_snapshots_in_another_directory_are_asked_for_and_used(self) -> None:
        self.start(max_in_snapshot_log_to_keep=0)
        self.cluster.stop(1)
        self.cluster.snapshots = self.root / "snapshots"
        self.cluster.snapshots.mkdir()
        (self.data / "snap").rename(self.cluster.snapshots / "snap")
        self.node = self.cluster.make(1)
        self.lend()
        self.snapshot()
        self.assertIn("has no directory snap", self.replay(exit_code=2).stderr)
        self.assertIn("state.count = 1\n", self.replay("--state", "--snapshots", self.cluster.snapshots).stdout)


class DifferingMemberTests(ReplayTestCase):
    @pytest.mark.slow
    def test_replays_look_equal_until_a_snapshot_has_the_difference_which_a_restart_then_keeps(self) -> None:
        self.start(ids=(1, 2, 3), digest_interval=0.5)
        self.lend()
        healed, kept = self.cluster.followers()
        self.cluster.settle()
        healed.machine.state.count = kept.machine.state.count = 99
        self.lend()
        self.cluster.run(library.LOAN_MS / 1000 + 3)
        # The two have the majority, so the correct member has handed over to one of them.
        self.assertTrue(problems_of(self.cluster.leader(), "states_differ"))

        def state_of(node: ConsensusNode) -> Result:
            return self.replay("--state", source=self.root / f"node-{node.node_id}")

        self.assertEqual(state_of(kept).stdout, state_of(self.node).stdout)
        self.assertIn("are computed again, so the node's own state may differ", state_of(kept).stderr)
        self.cluster.result(kept.snapshot())
        difference = set(state_of(kept).stdout.splitlines()) ^ set(state_of(self.node).stdout.splitlines())
        self.assertEqual(difference, {"state.count = 2", "state.count = 100"})
        for node, count in ((healed, 2), (kept, 100)):
            self.cluster.stop(node.node_id)
            restarted = self.cluster.make(node.node_id)
            self.cluster.settle()
            self.assertEqual(restarted.machine.state.count, count)


@dataclass(frozen=True)
class Key:
    names: frozenset[int]


class StateTests(ReplayTestCase):
    @pytest.mark.slow
    def test_state_has_one_value_in_each_line(self) -> None:
        self.start()
        self.lend()
        until_ms = self.node.machine.state.loans["book-1"].until_ms
        self.assertEqual(
            self.replay("--state").stdout.splitlines(),
            [
                "state = Library(...)",
                "state.loans['book-1'] = Loan(...)",
                "state.loans['book-1'].reader = 'anna'",
                f"state.loans['book-1'].until_ms = {until_ms}",
                "state.readers{} = 'anna'",
                "state.count = 1",
            ],
        )
        self.assertEqual(self.outcomes("--state")[-1], {"kind": "value", "path": "state.count", "repr": "1"})

    def test_lines_do_not_depend_on_the_order_of_a_set(self) -> None:
        one, other = frozenset([0, 8]), frozenset([8, 0])
        self.assertNotEqual(repr(one), repr(other))
        lines = [[*_values("state", {(Key(each), 1): [each, {each}, [], "a\nb"]}, {})] for each in (one, other)]
        self.assertEqual(lines[0], lines[1])
        self.assertEqual([text for _, text in lines[0]], ["0", "8", "{0, 8}", "[]", r"'a\nb'"])

    def test_state_of_a_machine_of_ones_own_is_refused_with_the_alternative(self) -> None:
        self.start(library.tally)
        self.assertIn("zc.replay", self.replay("--state", name="tally", exit_code=2).stderr)
