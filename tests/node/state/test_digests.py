"""J-92, H-80: members whose states went apart are found; who is known to be wrong stops, and nobody else."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Iterator
from typing import Any, ClassVar
from unittest.mock import Mock

from twisted.trial.unittest import SynchronousTestCase
from zope.interface import implementer
from zope.interface.verify import verifyObject

from zlayer_consensus.errors import StateDiverged
from zlayer_consensus.kv import KeyValueMachine
from zlayer_consensus.network import MAX_DIGESTS, DigestAt, DigestReply, DigestRequest
from zlayer_consensus.node import ConsensusNode
from zlayer_consensus.node.state._digest_comparison import FAILED, describe_difference, majority_digests
from zlayer_consensus.raft import Member, Membership
from zlayer_consensus.storage import ApplyContext, IStateDigest, IStateMachine, MemStateMachine

from ...kits.node_cluster import NodeCluster, NodeTestCase, Pieces, envelope_from, failing_tasks, log_lines, parts


@implementer(IStateMachine, IStateDigest)
class Sum:
    """Adds up what it is given; a test makes it wrong by changing the sum."""

    digest_kind = "sum 1"
    stops_if_diverged = True

    def __init__(self) -> None:
        self.total = 0

    def apply(self, command: int, context: ApplyContext) -> int:
        self.total += command
        return self.total

    def state_digest(self) -> bytes:
        return b"%d" % self.total

    def snapshot(self, version: int = 1) -> Iterator[bytes]:
        return iter([b"%d" % self.total])

    async def restore(self, chunks: AsyncIterator[bytes]) -> None:
        self.total = int(b"".join([chunk async for chunk in chunks]))


def members(*voters: int, learners: Iterable[int] = (), outgoing: Iterable[int] = ()) -> Membership:
    everybody = {*voters, *learners, *outgoing}
    return Membership(
        voters=frozenset(voters),
        outgoing=frozenset(outgoing),
        members={each: Member(each, bytes([each]) * 16, f"n{each}:1") for each in everybody},
    )


def report(*digests: tuple[int, bytes], kind: str = "k") -> DigestReply:
    return DigestReply(kind, tuple(DigestAt(*each) for each in digests))


class MajorityDigestsTests(SynchronousTestCase):
    """J-92: which digests a majority has."""

    def test_a_member_that_lags_does_not_prevent_a_majority(self) -> None:
        reports = {1: report((64, b"a"), (128, b"b")), 2: report((64, b"a"), (128, b"b")), 3: report((64, b"a"))}
        self.assertEqual(majority_digests(members(1, 2, 3), "k", reports), {64: b"a", 128: b"b"})

    def test_digests_of_different_indexes_are_not_counted_together(self) -> None:
        reports = {1: report((64, b"a")), 2: report((128, b"a")), 3: report()}
        self.assertEqual(majority_digests(members(1, 2, 3), "k", reports), {})

    def test_half_of_the_voters_are_no_majority(self) -> None:
        reports = {1: report((64, b"a")), 2: report((64, b"a")), 3: report((64, b"b")), 4: report((64, b"b"))}
        self.assertEqual(majority_digests(members(1, 2, 3, 4), "k", reports), {})

    def test_learners_and_non_members_do_not_count(self) -> None:
        reports = {1: report((64, b"a"))} | {each: report((64, b"b")) for each in (2, 3, 4, 6)}
        self.assertEqual(majority_digests(members(1, 2, learners=[3, 4]), "k", reports), {})
        reports[5] = report((64, b"a"))
        self.assertEqual(majority_digests(members(1, 2, 5, learners=[3, 4]), "k", reports), {64: b"a"})

    def test_a_joint_configuration_needs_a_majority_of_each_half(self) -> None:
        joint = members(1, 2, 3, outgoing=[3, 4, 5])
        reports = {each: report((64, b"a" if each <= 3 else b"b")) for each in range(1, 6)}
        self.assertEqual(majority_digests(joint, "k", reports), {})
        reports[4] = report((64, b"a"))
        self.assertEqual(majority_digests(joint, "k", reports), {64: b"a"})

    def test_digests_of_another_kind_do_not_count(self) -> None:
        reports = {1: report((64, b"a")), 2: report((64, b"a"), kind="other"), 3: report((64, b"x"))}
        self.assertEqual(majority_digests(members(1, 2, 3), "k", reports), {})

    def test_failed_digests_are_no_majority(self) -> None:
        reports = {1: report((64, FAILED)), 2: report((64, FAILED)), 3: report((64, b"a"))}
        self.assertEqual(majority_digests(members(1, 2, 3), "k", reports), {})


class DescribeDifferenceTests(SynchronousTestCase):
    """J-92: where members differ."""

    def test_a_member_that_lags_is_compared_with_an_older_digest_of_the_leader(self) -> None:
        reports = {1: report((64, b"a"), (128, b"b")), 2: report((128, b"b")), 3: report((64, b"x"))}
        expected = "after entry 64 the members' states have different digests: node 1 61, node 3 78"
        self.assertEqual(describe_difference(1, reports), expected)

    def test_followers_are_compared_when_the_leader_has_no_digest(self) -> None:
        reports = {1: report(), 2: report((64, b"a")), 3: report((64, FAILED))}
        self.assertIn("node 2 61, node 3 none", describe_difference(1, reports))

    def test_an_old_difference_does_not_count_once_the_newest_digests_agree(self) -> None:
        reports = {1: report((64, b"a"), (128, b"b")), 2: report((64, b"x"), (128, b"b"))}
        self.assertEqual(describe_difference(1, reports), "")

    def test_digests_of_different_kinds_are_not_compared(self) -> None:
        self.assertEqual(describe_difference(1, {1: report((64, b"a")), 2: report((64, b"x"), kind="other")}), "")


class DigestCase(NodeTestCase):
    settings: ClassVar[dict[str, Any]] = {"snapshot_policy": "never"}

    def setUp(self) -> None:
        self.cluster = NodeCluster(self, **self.settings)
        self.cluster.make_machine = lambda: MemStateMachine(Sum())
        self.lead = self.cluster.begin(*self.ids)
        self.asked: list[tuple[str, DigestRequest]] = []
        self.lines = log_lines(self)
        self.cluster.network.watch = self.see

    def see(self, kind: str, source: str, target: str, message: Any) -> None:
        if kind == "request" and isinstance(message, DigestRequest):
            self.asked.append((target, message))

    @property
    def said(self) -> list[str]:
        """What was logged as critical."""
        return [line for line in self.lines if line.startswith("critical ")]

    def work(self, count: int = 70, node: ConsensusNode | None = None) -> None:
        self.cluster.result((node or self.lead).propose_many([1] * count))
        self.cluster.run(1.0)

    def compare(self) -> None:
        """Let a comparison take place."""
        self.cluster.run(self.lead._node.config.digest_interval + 1.0)

    def cause(self, node: ConsensusNode) -> Any:
        return self.cluster.result(node.when_stopped())


class ComparisonTests(DigestCase):
    """J-92: whole nodes, one of which goes wrong."""

    def test_members_that_agree(self) -> None:
        """They know it, and up to where."""
        self.work(200)
        self.compare()
        applied = self.lead.metrics().last_applied - 1  # the record follows
        self.compare()
        for node in self.cluster.nodes.values():
            digest: Any = node.metrics().digest
            self.assertEqual((digest.kind, digest.index, digest.agreed), ("sum 1", applied, applied))
            self.assertEqual(digest.alarm, "")
        self.assertEqual(self.said, [])

    def test_follower_that_diverged(self) -> None:
        """It stops and says why; the others go on."""
        wrong = self.follower
        self.work()
        wrong.machine.total += 1
        self.work()
        self.compare()
        error = self.cause(wrong)
        self.assertIsInstance(error, StateDiverged)
        self.assertNotEqual(error.own, error.agreed)
        self.assertIn(f"after entry {error.index} the state has the digest {error.own}", str(error))
        self.assertEqual((self.lead.is_leader, self.lead.metrics().stopped), (True, False))
        del self.cluster.nodes[wrong.node_id]
        self.work()
        self.assertEqual(len({node.machine.total for node in self.cluster.nodes.values()}), 1)
        self.assertIn(f"node {wrong.node_id} stops", "".join(self.said))

    def test_no_member_stops_unless_the_class_asks_for_it(self) -> None:
        wrong = self.follower
        wrong.machine.stops_if_diverged = False
        wrong.machine.total += 1
        self.work()
        self.compare()
        self.compare()
        self.assertIn("different digests", self.lead.metrics().digest.alarm)  # type: ignore[union-attr]
        self.assertFalse(wrong.metrics().stopped)

    def test_an_idle_cluster_appends_nothing_and_only_the_leader_asks(self) -> None:
        self.work()
        self.compare()
        last = self.lead.metrics().last
        self.asked.clear()
        self.compare()
        self.assertEqual(self.lead.metrics().last, last)
        self.assertEqual({target for target, _ in self.asked}, {node.address for node in self.cluster.followers()})

    def test_leader_that_diverged(self) -> None:
        """It finds that out by itself, and stops like any other."""
        wrong = self.lead
        wrong.machine.total += 1
        self.work()
        self.compare()
        self.assertIsInstance(self.cause(wrong), StateDiverged)
        del self.cluster.nodes[wrong.node_id]
        self.lead = self.cluster.leader()
        self.work()
        self.compare()
        self.assertEqual([node.metrics().stopped for node in self.cluster.nodes.values()], [False, False])

    def test_no_majority_is_an_alarm_alone(self) -> None:
        """All three differ: nobody stops, it is said once, and shown as long as it is so."""
        for number, node in enumerate(self.cluster.nodes.values()):
            node.machine.total += number
        self.work()
        self.compare()
        self.compare()
        digest: Any = self.lead.metrics().digest
        self.assertIn("different digests: node 1", digest.alarm)
        self.assertEqual(len(self.said), 1, self.said)
        self.assertIn("version does not rise", self.said[0])
        self.assertEqual([node.metrics().stopped for node in self.cluster.nodes.values()], [False] * 3)
        self.cluster.result(self.lead.propose(1))

    def test_the_third_decides(self) -> None:
        """An alarm while one is away; when it is back, it is known who is wrong."""
        wrong, away = self.cluster.followers()
        self.cluster.isolate(away)
        wrong.machine.total += 1
        self.work()
        self.compare()
        self.assertIn("different digests", self.lead.metrics().digest.alarm)  # type: ignore[union-attr]
        self.assertFalse(wrong.metrics().stopped)
        self.cluster.network.heal()
        self.compare()
        self.compare()
        self.assertIsInstance(self.cause(wrong), StateDiverged)
        self.assertEqual(self.lead.metrics().digest.alarm, "")  # type: ignore[union-attr]
        self.assertFalse(away.metrics().stopped)

    def test_learner_that_diverged(self) -> None:
        """It is compared like a voter."""
        learner = self.cluster.make(4)
        self.cluster.result(self.lead.add_learner(4, learner.address))
        self.work()
        learner.machine.total += 1
        self.work()
        self.compare()
        self.assertIsInstance(self.cause(learner), StateDiverged)
        self.assertEqual([self.cluster.nodes[i].metrics().stopped for i in self.ids], [False] * 3)

    def test_a_member_that_cannot_reach_a_majority_stops_once_it_can(self) -> None:
        wrong, other = self.cluster.followers()
        self.cluster.network.link(wrong.address, other.address).cut = True
        wrong.machine.total += 1
        self.work()
        self.compare()
        self.compare()
        self.assertIn("different digests", self.lead.metrics().digest.alarm)  # type: ignore[union-attr]
        self.assertFalse(wrong.metrics().stopped)
        self.cluster.network.reset_link(wrong.address, other.address)
        self.compare()
        self.assertIsInstance(self.cause(wrong), StateDiverged)

    def test_lost_and_doubled_messages(self) -> None:
        """Nobody is condemned who is right, and who is wrong does not get away."""
        self.cluster.network.default.loss = self.cluster.network.default.duplicate = 0.2
        for _ in range(5):
            self.work(40, self.cluster.leader())
            self.cluster.run(11.0)
        self.assertEqual([node.metrics().stopped for node in self.cluster.nodes.values()], [False] * 3)
        wrong = self.follower
        wrong.machine.total += 1
        self.work(1, self.cluster.leader())
        self.cluster.until(lambda: wrong.metrics().stopped, seconds=120.0)
        self.assertIsInstance(wrong._lifecycle.cause, StateDiverged)

    def test_a_leader_that_is_deposed_meanwhile_judges_nobody(self) -> None:
        """What it was told stays true, but it is not its business any more."""
        judged: list[str] = []
        self.patch(parts(self.lead).digests, "_set_alarm", judged.append)
        self.work()
        for peer in self.cluster.followers():
            self.cluster.network.clog(peer.address, self.lead.address)
        self.cluster.until(lambda: bool(self.asked), seconds=11.0)
        self.cluster.until(lambda: not self.lead.is_leader)
        self.cluster.network.restore()
        self.cluster.run(2.0)
        self.assertEqual(judged, [])


class KeptDigestsTests(DigestCase):
    def kept(self, node: ConsensusNode) -> list[int]:
        reply: Any = self.cluster.result(node.handle(envelope_from(self.lead, node), DigestRequest()))
        return [each.index for each in reply.digests]

    def test_a_member_does_not_stop_for_a_state_that_a_snapshot_has_replaced(self) -> None:
        node, other = self.cluster.followers()
        self.cluster.network.link(node.address, other.address).cut = True
        node.machine.total += 1
        self.work()
        self.compare()
        [wrong] = self.kept(node)
        self.cluster.isolate(node)
        self.work()
        for each in (self.lead, other):
            self.cluster.result(each.trigger("snapshot"))
            self.cluster.result(each.trigger("purge"))
        self.cluster.network.heal()
        self.cluster.network.link(node.address, other.address).cut = True
        self.cluster.until(lambda: node.metrics().snapshot is not None)
        self.cluster.network.reset_link(node.address, other.address)
        self.compare()
        self.compare()
        self.assertNotIn(wrong, self.kept(node))
        self.assertEqual([each.metrics().stopped for each in self.cluster.nodes.values()], [False] * 3)

    def test_only_the_latest_digests_are_kept(self) -> None:
        for _ in range(MAX_DIGESTS + 2):
            self.work(1)
            self.compare()
        kept = self.kept(self.follower)
        self.assertEqual((len(kept), kept[-1]), (MAX_DIGESTS, self.lead.metrics().last.index - 1))


class TwoNodesTests(DigestCase):
    """J-92: of two, nobody can say who is right."""

    ids = (1, 2)

    def test_alarm_only(self) -> None:
        """Two that differ: nobody knows who is right. It ends when they agree again."""
        self.follower.machine.total += 1
        self.work()
        self.compare()
        digest: Any = self.lead.metrics().digest
        self.assertIn("node 1", digest.alarm)
        self.assertIn("node 2", digest.alarm)
        self.assertEqual(len(self.said), 1)
        self.assertEqual([node.metrics().stopped for node in self.cluster.nodes.values()], [False, False])
        self.follower.machine.total -= 1
        self.work()
        self.compare()
        self.compare()
        self.assertEqual(self.lead.metrics().digest.alarm, "")  # type: ignore[union-attr]

    def test_the_version_does_not_rise_while_they_differ(self) -> None:
        self.cluster.version = 2
        self.cluster.crash(self.follower.node_id)
        [other] = {1, 2} - self.cluster.nodes.keys()
        self.cluster.make(other)
        self.cluster.crash(3 - other)
        held = self.cluster.make(3 - other, hold_feature_levels=True)
        self.lead = self.cluster.leader()
        if self.lead is held:
            self.cluster.result(held.transfer_leadership(other))
            self.lead = self.cluster.leader()
        self.lead.machine.total += 1
        self.work()
        self.compare()
        self.cluster.crash(held.node_id)
        self.cluster.make(held.node_id)
        self.cluster.run(25.0)
        self.assertEqual((self.lead.is_leader, self.lead.membership.levels.application), (True, 1))
        self.cluster.crash(other)
        self.cluster.make(other)
        self.cluster.until(lambda: self.cluster.leader().membership.levels.application == 2)

    def test_learner_cannot_decide(self) -> None:
        learner = self.cluster.make(3)
        self.cluster.result(self.lead.add_learner(3, learner.address))
        self.work()
        self.follower.machine.total += 1
        self.work()
        self.compare()
        self.assertIn("node 2", self.lead.metrics().digest.alarm)  # type: ignore[union-attr]
        self.assertEqual([node.metrics().stopped for node in self.cluster.nodes.values()], [False] * 3)


class OtherApplicationsTests(DigestCase):
    def test_without_digest(self) -> None:
        """Nothing is asked, and nothing is shown."""
        cluster = NodeCluster(self)
        cluster.network.watch = self.see
        cluster.make_machine = lambda: MemStateMachine(Pieces())
        lead = cluster.begin(1, 2, 3)
        cluster.result(lead.propose_many([["time"]] * 70))
        cluster.run(25.0)
        self.assertEqual(self.asked, [])
        self.assertIsNone(lead.metrics().digest)

    def test_another_version_of_the_digest(self) -> None:
        """A member in an upgrade: its digests are others by right."""
        node = self.follower

        class Newer(Sum):
            digest_kind = "sum 2"

            def state_digest(self) -> bytes:
                return b"new " + super().state_digest()

        self.cluster.crash(node.node_id)
        self.cluster.network.heal()
        self.cluster.make(node.node_id, machine=MemStateMachine(Newer()))
        self.work(200)
        self.compare()
        self.compare()
        self.assertEqual([each.metrics().stopped for each in self.cluster.nodes.values()], [False] * 3)
        self.assertEqual([line for line in self.said if "digest" in line], [])
        kinds = {node_id: each.metrics().digest for node_id, each in self.cluster.nodes.items()}
        self.assertEqual(kinds[node.node_id].kind, "sum 2")  # type: ignore[union-attr]

    def test_a_digest_that_raises_is_reported_and_stops_nobody(self) -> None:
        node = self.follower
        self.patch(node.machine, "state_digest", Mock(side_effect=ZeroDivisionError("a bug")))
        for _ in range(2):
            self.work()
            self.compare()
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)
        self.assertIn("a bug", failing_tasks(node)["hashing the state"])
        self.assertIn(f"node {node.node_id} none", self.lead.metrics().digest.alarm)  # type: ignore[union-attr]
        self.assertEqual([each.metrics().stopped for each in self.cluster.nodes.values()], [False] * 3)

    def test_an_invalid_digest_is_reported_and_stops_nobody(self) -> None:
        node = self.follower
        for wrong in (b"", b"x" * 65, "text", None):
            self.patch(node.machine, "state_digest", Mock(return_value=wrong))
            self.work()
            self.compare()
            self.assertIn("1 to 64 bytes", failing_tasks(node)["hashing the state"])
            self.assertFalse(node.metrics().stopped)
        self.assertEqual(len(self.flushLoggedErrors(ValueError)), 1)

    def test_kind_that_is_none(self) -> None:
        """A mistake of who wrote the application, told when the node is made."""
        for wrong in ("", "x" * 65, "two\nlines", 1):
            machine = Sum()
            machine.digest_kind = wrong  # type: ignore[assignment]
            with self.assertRaises(TypeError):
                NodeCluster(self).make(9, machine=MemStateMachine(machine))

    def test_off(self) -> None:
        cluster = NodeCluster(self, digest_interval=0)
        cluster.make_machine = lambda: MemStateMachine(Sum())
        cluster.network.watch = self.see
        lead = cluster.begin(1, 2, 3)
        cluster.result(lead.propose_many([1] * 70))
        cluster.run(25.0)
        self.assertEqual(self.asked, [])
        self.assertEqual(lead.metrics().digest.index, 0)  # type: ignore[union-attr]

    def test_key_value_store(self) -> None:
        self.assertTrue(verifyObject(IStateDigest, KeyValueMachine()))
        self.assertTrue(KeyValueMachine.stops_if_diverged)
