"""Members that come back with an empty data directory: they wait, and can be replaced (H-29, J-11)."""

from __future__ import annotations

from typing import Any, ClassVar

from zlayer_consensus.errors import BootstrapMismatch, MembershipRefused, NodeRemoved
from zlayer_consensus.node import ConsensusNode
from zlayer_consensus.storage import MemLogStore

from ...kits.node_cluster import NodeTestCase, log_lines


class LostData(NodeTestCase):
    def lose(self, node_id: int) -> ConsensusNode:
        """Start a member again with an empty disk."""
        if node_id in self.cluster.nodes:
            self.cluster.crash(node_id)
        return self.cluster.make(node_id, log=MemLogStore(node_id, random_bytes=self.cluster.random.randbytes))

    def bootstrap(self, node: ConsensusNode) -> None:
        self.waiting = waiting = node.bootstrap([self.cluster.member(node_id) for node_id in self.ids])
        self.addCleanup(lambda: waiting.addErrback(lambda _: None))  # many wait until the test ends


class LostDataTests(LostData):
    def test_it_waits_and_says_what_to_do(self) -> None:
        """Nobody replaces it by itself, and it takes no part; its data may come back."""
        lines = log_lines(self)
        victim = self.follower.node_id
        log = self.cluster.logs[victim]
        node = self.lose(victim)
        self.bootstrap(node)
        self.cluster.run(30.0)
        self.assertNoResult(self.waiting)
        metrics = node.metrics()
        self.assertEqual((metrics.term, metrics.role, metrics.cluster_id), (0, "learner", ""))
        self.assertIn(f"knows it as node {victim} (node-{victim})", metrics.not_ready)
        self.assertEqual(len([line for line in lines if "mount its volume" in line]), 1)
        self.assertEqual(self.lead.voter_ids, set(self.ids))
        self.cluster.crash(victim)
        back = self.cluster.make(victim, log=log.reopened())
        self.cluster.result(back.bootstrap([self.cluster.member(node_id) for node_id in self.ids]))
        self.cluster.result(self.lead.propose(["set", "a", 1]))
        self.cluster.settle()
        self.assertEqual(back.machine.state, {"a": 1})

    def test_an_operator_replaces_it(self) -> None:
        """Asked at a follower: the leader gives it a new id, and makes it a voter when it has caught up."""
        self.cluster.result(self.lead.propose(["set", "a", 1]))
        victim = self.follower.node_id
        node = self.lose(victim)
        self.bootstrap(node)
        self.cluster.run(5.0)
        other = next(each for each in self.cluster.followers() if each is not node)
        self.cluster.result(other.replace_member(victim))
        self.cluster.result(self.waiting)
        self.cluster.until(lambda: node.node_id in self.lead.voter_ids and not self.lead.membership.joint)
        self.assertEqual(node.node_id, victim + 1000)
        membership = self.lead.membership
        self.assertEqual((membership.tombstones, len(membership.voters)), ({victim}, 3))
        self.assertEqual(membership.members[node.node_id].name, f"node-{victim}")
        self.cluster.until(lambda: node.metrics().ready)
        self.cluster.settle()
        self.assertEqual(node.machine.state, {"a": 1})

    def test_one_that_comes_back_at_another_address(self) -> None:
        """The node's log says what to do. Its old address stays free for the old machine until it is replaced."""
        lines = log_lines(self)
        victim = self.follower.node_id
        self.cluster.crash(victim)
        self.cluster.addresses[victim] = "new:7000"
        node = self.lose(victim)
        waiting = node.join([self.lead.address])
        self.cluster.run(5.0)
        self.assertTrue([line for line in lines if f"zconsensus member replace {victim} new:7000" in line])
        error = self.cluster.error(self.lead.replace_member(victim), MembershipRefused)
        self.assertEqual(error.reason, "unreachable")
        self.assertIn("runs at another address now, name that, too", error.detail)
        self.cluster.result(self.lead.replace_member(victim, "new:7000"))
        self.cluster.result(waiting)
        self.cluster.until(lambda: victim + 1000 in self.lead.voter_ids and victim not in self.lead.voter_ids)
        self.assertEqual(self.lead.membership.members[victim + 1000].peer_address, "new:7000")

    def test_one_that_runs_with_its_data_is_not_replaced_by_an_empty_one(self) -> None:
        """Somebody has started a second machine with its configuration."""
        victim = self.follower.node_id
        second = self.cluster.make(9)
        error = self.cluster.error(self.lead.replace_member(victim, second.address), MembershipRefused)
        self.assertEqual(error.reason, "invalid")
        self.assertIn("has its data, and runs at", error.detail)
        self.assertEqual(self.lead.voter_ids, set(self.ids))

    def test_one_that_has_moved_with_its_data_is_not_replaced_at_its_old_address(self) -> None:
        """The leader has its new address from the configuration, but has not looked there yet."""
        victim = self.follower.node_id
        log = self.cluster.logs[victim]
        blank = self.lose(victim)
        self.addCleanup(lambda: self.cluster.result(blank.shutdown()))
        self.cluster.run(5.0)
        self.cluster.addresses[victim] = "new:7000"
        self.cluster.make(victim, log=log.reopened())
        self.bootstrap(self.lead)
        self.assertIn("has its data", self.cluster.error(self.lead.replace_member(victim), MembershipRefused).detail)

    def test_refused_replacements(self) -> None:
        """A member with its data, a silent one, and one that the others cannot do without."""
        victim = self.follower.node_id
        self.assertEqual(self.cluster.error(self.lead.replace_member(9), MembershipRefused).reason, "unknown_member")
        self.assertEqual(self.cluster.error(self.lead.replace_member(victim), MembershipRefused).reason, "invalid")
        self.cluster.crash(victim)
        self.assertEqual(self.cluster.error(self.lead.replace_member(victim), MembershipRefused).reason, "unreachable")
        self.cluster.make(victim, log=MemLogStore(victim))
        # The member may still run elsewhere: its last answer is recent.
        self.assertEqual(self.cluster.error(self.lead.replace_member(victim), MembershipRefused).reason, "invalid")
        self.assertEqual(self.lead.voter_ids, set(self.ids))

    def test_an_id_that_belongs_to_another_member(self) -> None:
        """It is no lost member: nobody may take the other one's place."""
        victim = self.follower.node_id
        node = self.lose(victim)
        self.bootstrap(node)
        self.cluster.run(5.0)
        self.cluster.result(self.lead.replace_member(victim))
        self.cluster.result(self.waiting)
        stranger = self.cluster.make(victim + 1000, log=MemLogStore(victim + 1000))
        error = self.cluster.error(stranger.join([self.lead.address]), BootstrapMismatch)
        self.assertIn(f"the id {victim + 1000} belongs to node-{victim}", error.detail)


class ReplaceLost(LostData):
    """With ``replace_lost``, the leader does it by itself."""

    settings: ClassVar[dict[str, Any]] = {
        "replace_lost": True,
        "election_timeout_min_ms": 300,
        "election_timeout_max_ms": 600,
        "heartbeat_interval_ms": 100,
        "digest_interval": 0,
    }

    def settled(self, *ids: int) -> bool:
        """Return whether these are the voters, and no change is under way."""
        membership = self.cluster.leader().membership
        return membership.voters == set(ids) == set(membership.members)


class ReplaceLostTests(ReplaceLost):
    def test_lost_again(self) -> None:
        """Each time it gets the next id, also if the second disk is lost before the first successor knows its id."""
        victim = self.follower.node_id
        rest = set(self.ids) - {victim}
        for generation in (1, 2):
            node = self.lose(victim)
            self.bootstrap(node)
            if generation == 1:
                self.cluster.until(lambda: victim + 1000 in self.lead.membership.members)
                self.assertEqual(node.node_id, victim)
        self.cluster.until(lambda: self.settled(*rest, victim + 2000), 60.0)
        self.assertEqual(self.lead.membership.tombstones, {victim, victim + 1000})

    def test_restarts_before_it_knows_its_id(self) -> None:
        """It finds itself in the configuration by the incarnation of its directory."""
        victim = self.follower.node_id
        rest = set(self.ids) - {victim}
        self.bootstrap(self.lose(victim))
        self.cluster.until(lambda: victim + 1000 in self.lead.membership.members)
        self.cluster.crash(victim)
        self.bootstrap(self.cluster.make(victim))
        self.cluster.until(lambda: self.settled(*rest, victim + 1000))

    def test_the_old_disk_comes_back_too_late(self) -> None:
        """Its id was removed: the node ends, and its data does no harm."""
        victim = self.follower.node_id
        log = self.cluster.logs[victim]
        self.bootstrap(self.lose(victim))
        rest = set(self.ids) - {victim}
        self.cluster.until(lambda: self.settled(*rest, victim + 1000))
        self.cluster.crash(victim)
        back = self.cluster.make(victim, log=log.reopened())
        self.assertIsInstance(self.cluster.result(back.when_stopped()), NodeRemoved)

    def test_a_learner(self) -> None:
        """It stays a learner. Nobody is asked to add it: it is a member already."""
        self.cluster.make(6)
        self.cluster.result(self.lead.add_learner(6, self.cluster.address(6)))
        lines = log_lines(self)
        joining = self.lose(6).join([self.lead.address])
        self.cluster.result(joining)
        self.assertFalse([line for line in lines if "waits to be added" in line])
        self.assertEqual((self.lead.learner_ids, self.lead.voter_ids), ({1006}, set(self.ids)))

    def not_replaced(self, victim: int, reason: str) -> None:
        """Expect that the member stays, whoever has taken its address, and that the leader says why."""
        lines = log_lines(self)
        self.cluster.run(5.0)
        self.assertTrue(self.settled(*self.ids))
        self.assertIn(reason, next(line for line in lines if f"node {victim} is not replaced" in line))
        self.assertIn(reason, self.cluster.error(self.lead.replace_member(victim), MembershipRefused).detail)

    def test_a_blank_node_with_another_name(self) -> None:
        victim = self.follower.node_id
        self.cluster.names[victim] = "trial"
        self.lose(victim)
        self.not_replaced(victim, f"is not called node-{victim}")

    def test_a_blank_node_with_another_id(self) -> None:
        victim = self.follower.node_id
        self.cluster.crash(victim)
        self.cluster.names[9], self.cluster.addresses[9] = f"node-{victim}", self.cluster.address(victim)
        self.cluster.make(9)
        self.not_replaced(victim, "has another id")

    def test_a_blank_node_with_another_cluster_name(self) -> None:
        victim = self.follower.node_id
        self.cluster.crash(victim)
        self.cluster.make(victim, log=MemLogStore(victim), cluster_name="trial")
        self.not_replaced(victim, "has another cluster_name than 'zlayer'")

    def test_a_blank_node_that_begins_another_cluster(self) -> None:
        """All names are the defaults, and only its list of members differs."""
        victim = self.follower.node_id
        waiting = self.lose(victim).bootstrap([self.cluster.member(victim), self.cluster.member(9)])
        self.addCleanup(lambda: waiting.addErrback(lambda _: None))
        self.not_replaced(victim, "is waiting to bootstrap")

    def test_a_partition_is_no_loss(self) -> None:
        self.cluster.isolate(self.follower)
        self.cluster.run(10.0)
        self.assertEqual(self.lead.membership.tombstones, set())


class SeveralLostTests(ReplaceLost):
    ids = (1, 2, 3, 4, 5)

    def test_one_after_the_other(self) -> None:
        """Two have lost their disks. The second one waits until the first has its vote back."""
        one, two = (node.node_id for node in self.cluster.followers()[:2])
        rest = set(self.ids) - {one, two}
        both = [self.lose(one), self.lose(two)]
        waiting = [node.bootstrap([self.cluster.member(i) for i in self.ids]) for node in both]
        seen: list[tuple[int, int]] = []

        def done() -> bool:
            membership = self.lead.membership
            seen.append((len(membership.auto_promote), len(membership.voters)))
            return self.settled(*rest, one + 1000, two + 1000)

        self.cluster.until(done)
        self.assertEqual((max(seen)[0], min(each[1] for each in seen)), (1, 4))
        for each in waiting:
            self.cluster.result(each)

    def test_one_after_a_replacement(self) -> None:
        """Every file still lists the first one by its old id, which nobody has any more."""
        one, two = sorted(node.node_id for node in self.cluster.followers())[:2]
        rest = set(self.ids) - {one, two}
        self.bootstrap(self.lose(one))
        self.cluster.until(lambda: self.settled(*rest, two, one + 1000), 60.0)
        self.cluster.result(self.waiting)
        self.bootstrap(self.lose(two))
        self.cluster.until(lambda: self.settled(*rest, one + 1000, two + 1000), 60.0)
        self.cluster.result(self.waiting)

    def test_a_successor_that_is_lost_for_good(self) -> None:
        """The next member does not wait for it for ever."""
        one, two = (node.node_id for node in self.cluster.followers()[:2])
        self.bootstrap(self.lose(one))
        self.cluster.until(lambda: one + 1000 in self.lead.membership.members)
        self.cluster.crash(one)
        self.bootstrap(self.lose(two))
        self.cluster.until(lambda: two + 1000 in self.lead.voter_ids, 20.0)

    def test_no_majority_without_them(self) -> None:
        """Three of five: nothing is replaced, nobody votes, and nobody begins a new cluster."""
        victims = [node.node_id for node in self.cluster.followers()[:3]]
        for victim in victims:
            self.bootstrap(self.lose(victim))
        self.cluster.run(10.0)
        self.assertEqual(self.lead.voter_ids, set(self.ids))
        self.assertEqual([n.metrics().leads for n in self.cluster.nodes.values()], [False] * 5)
        self.assertEqual({self.cluster.nodes[victim].metrics().last.index for victim in victims}, {0})

    def test_the_leader_fails_in_the_middle(self) -> None:
        """What it has begun is finished, or begun again, by the next one."""
        victim = self.follower.node_id
        self.bootstrap(self.lose(victim))
        self.cluster.until(lambda: victim + 1000 in self.lead.membership.members)
        self.cluster.isolate(self.lead)
        old = self.lead
        self.cluster.until(lambda: any(n.is_leader for n in self.cluster.nodes.values() if n is not old))
        self.cluster.network.heal()
        rest = set(self.ids) - {victim}
        self.cluster.until(lambda: not old.is_leader and self.settled(*rest, victim + 1000))
