"""At three in the morning the log says what has happened, to whom, and what follows; once, and not in a flood."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any
from unittest import mock

from twisted.internet.defer import Deferred, fail
from twisted.trial.unittest import SynchronousTestCase

from zlayer_consensus.errors import OutcomeUnknown, Overloaded
from zlayer_consensus.node import ConsensusNode
from zlayer_consensus.raft import AppendRequest

from ...kits.node_cluster import NodeCluster, NodeTestCase, log_lines


class HeadlineTests(NodeTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.cluster.until(lambda: all(node.metrics().ready for node in self.cluster.nodes.values()))
        self.lines = log_lines(self)

    def told(self, text: str) -> list[str]:
        return [line for line in self.lines if text in line]


class QuorumTests(HeadlineTests):
    def lose_majority(self, survivor: ConsensusNode) -> tuple[int, int]:
        gone = sorted({1, 2, 3} - {survivor.node_id})
        for node_id in gone:
            self.cluster.crash(node_id)
        return gone[0], gone[1]

    def test_a_leader_without_a_majority_says_so_at_once(self) -> None:
        lead = self.lead
        a, b = self.lose_majority(lead)
        self.cluster.run(4.0)
        (why,) = self.told("no longer leads")
        self.assertEqual(why, f"warn node {lead.node_id} no longer leads: a majority of the voters does not respond")
        (headline,) = self.told(f"node {lead.node_id} has had no quorum")
        self.assertRegex(
            headline,
            rf"error node {lead.node_id} has had no quorum since 2023-11-14 22:13:\d\d UTC \([34] s\), and refuses "
            rf"writes\. Missing: node {a} at node{a}:7000, node {b} at node{b}:7000\. 2 of 3 voters are needed",
        )

    def test_while_the_voters_are_changed_it_takes_two_quorums(self) -> None:
        lead = self.lead
        stays, goes = sorted({1, 2, 3} - {lead.node_id})
        _ = lead.remove_voter(goes).addErrback(lambda failure: failure.trap(OutcomeUnknown))
        self.lose_majority(lead)
        self.cluster.run(4.0)
        (headline,) = self.told(f"node {lead.node_id} has had no quorum")
        new = ", ".join(map(str, sorted({lead.node_id, stays})))
        self.assertIn(f"The voters are being changed, which needs 2 of nodes 1, 2, 3 and 2 of nodes {new}", headline)

    def test_a_follower_says_so_when_no_election_succeeds(self) -> None:
        survivor = self.follower
        a, b = self.lose_majority(survivor)
        self.cluster.run(8.0)
        (headline,) = self.told(f"node {survivor.node_id} has had no quorum")
        self.assertIn(f"Missing: node {a} at node{a}:7000, node {b} at node{b}:7000.", headline)

    def test_a_learner_knows_it_from_its_leader(self) -> None:
        """It takes no part in elections; that the leader it had is away is all that it can tell."""
        learner = self.cluster.make(4)
        self.cluster.result(self.lead.add_learner(4, learner.address))
        self.cluster.until(lambda: learner.metrics().ready)
        self.cluster.crash(self.lead.node_id)
        self.cluster.crash(self.follower.node_id)
        self.cluster.run(10.0)
        (headline,) = self.told("node 4 has had no quorum")
        self.assertIn(f"Missing: node {self.lead.node_id} at {self.lead.address}, which led last", headline)

    def test_ten_minutes_without_a_quorum_are_a_few_lines(self) -> None:
        survivor = self.follower
        self.lose_majority(survivor)
        self.cluster.run(600.0, step=0.2)
        self.assertIn(len(self.told(f"node {survivor.node_id} has had no quorum")), range(3, 6))
        self.assertLess(len(self.lines), 3 * 30, "the two others are as alone")
        self.assertEqual([line for line in self.lines if not line.startswith("debug") and "candidate" in line], [])

    def test_it_is_said_when_the_quorum_is_back(self) -> None:
        for node in list(self.cluster.nodes.values()):
            self.cluster.isolate(node)
        self.cluster.run(60.0)
        self.assertEqual(len(self.told("has had no quorum")), 3)
        self.cluster.network.heal()
        self.cluster.until(lambda: all(node.metrics().ready for node in self.cluster.nodes.values()))
        self.assertEqual(sorted(self.told("a quorum again")), [f"info node {n} has a quorum again" for n in (1, 2, 3)])

    def test_who_comes_back_is_no_headline(self) -> None:
        """One of the two is enough; that the other is still missing explains nothing any more."""
        lead = self.lead
        a, _ = self.lose_majority(lead)
        self.cluster.run(30.0)
        self.cluster.make(a)
        self.cluster.until(lambda: bool(self.told(f"node {lead.node_id} has a quorum again")))
        self.assertEqual(len(self.told(f"node {lead.node_id} has had no quorum")), 1)

    def test_enough_answer_and_none_is_elected(self) -> None:
        """No disk takes a vote: that nobody is missing is what the line has to say."""
        for node in self.cluster.followers():
            self.patch(self.cluster.logs[node.node_id], "write", lambda _: Deferred())
        survivor = self.follower
        self.cluster.crash(self.lead.node_id)
        self.cluster.run(10.0)
        (line,) = self.told(f"node {survivor.node_id} has had no quorum")
        self.assertIn("and refuses writes. Enough voters respond, but no leader is confirmed", line)

    def test_an_election_is_no_headline(self) -> None:
        old = self.lead.node_id
        self.cluster.crash(old)
        self.cluster.leader()
        self.cluster.run(30.0)
        self.assertEqual([line for line in self.told("quorum") if f"node {old} has" not in line], [])

    def test_a_suspended_machine_is_no_headline(self) -> None:
        """Nobody can say what was while it slept; time has passed for this process, not for the cluster."""
        self.cluster.clock.advance(3600.0)
        self.cluster.run(20.0)
        self.assertEqual(self.told("has had no quorum"), [])

    def test_nobody_waits_for_the_quorum_of_a_cluster_that_has_not_begun(self) -> None:
        self.cluster.make(4)
        self.cluster.run(60.0)
        self.assertEqual(self.told("quorum"), [])


class UnderWayTests(HeadlineTests):
    """What is only not there yet, or no longer, is nobody's fault."""

    def test_a_new_node_does_not_know_yet_where_its_leader_is(self) -> None:
        node = self.cluster.make(4)
        with mock.patch.object(node, "handle", self.without_entries(node.handle)):
            self.cluster.result(self.lead.add_learner(4, node.address, blocking=False))
            self.cluster.run(15.0)
            self.assertEqual(node.leader_id, self.lead.node_id)
        self.assertEqual(self.told("has not responded"), [])

    def without_entries(self, handle: Callable[..., Deferred[Any]]) -> Callable[..., Deferred[Any]]:
        def held(envelope: Any, request: Any) -> Deferred[Any]:
            return fail(Overloaded("entries", 0)) if isinstance(request, AppendRequest) else handle(envelope, request)

        return held

    def test_what_a_stop_gives_up_was_refused_by_nobody(self) -> None:
        """A node that stops while others do not answer has questions under way."""
        node_id = self.follower.node_id
        self.cluster.isolate(self.follower)
        self.cluster.crash(node_id)
        node = self.cluster.make(node_id)
        self.cluster.run(0.1)
        self.cluster.result(node.shutdown())
        self.assertEqual(self.told("refuses this node's messages"), [])


class SteppingDownTests(HeadlineTests):
    """Why a leader no longer leads."""

    def test_it_hands_over(self) -> None:
        heir = self.follower
        self.cluster.result(self.lead.transfer_leadership(heir.node_id))
        self.cluster.run(1.0)
        self.assertEqual(
            self.told("no longer leads"),
            [
                f"info node {self.lead.node_id} no longer leads: it is handing over to "
                f"node {heir.node_id} at {heir.address}"
            ],
        )

    def test_another_was_elected(self) -> None:
        """It hears of the newer term before it misses its majority, as after a short pause of its machine."""
        lead = self.lead
        self.cluster.isolate(lead)
        heir = self.follower
        heir.trigger("elect")  # type: ignore[unused-awaitable]
        self.cluster.until(lambda: any(node.is_leader for node in self.cluster.nodes.values() if node is not lead))
        self.cluster.network.heal()
        self.cluster.run(2.0)
        (line,) = self.told("no longer leads")
        self.assertRegex(
            line,
            rf"warn node {lead.node_id} no longer leads: node \d at node\d:7000 is in a newer term, "
            rf"{lead.metrics().term}",
        )

    def test_it_was_removed(self) -> None:
        self.cluster.result(self.lead.remove_voter(self.lead.node_id))
        self.cluster.run(2.0)
        self.assertEqual(
            self.told("no longer leads"), [f"info node {self.lead.node_id} no longer leads: it no longer has a vote"]
        )

    def test_its_disk_stands_still(self) -> None:
        self.patch(self.cluster.logs[self.lead.node_id], "write", lambda _: Deferred())
        _ = self.lead.propose(["set", "a", 1]).addErrback(lambda _: None)
        self.cluster.run(5.0)
        (line,) = self.told("no longer leads")
        self.assertIn("its disk has not completed a write for 3 s, and the others are ahead", line)


class MembershipTests(HeadlineTests):
    """Each change stands in the log of each member, once it is committed."""

    def everywhere(self, text: str, times: int) -> None:
        self.cluster.run(1.0)
        self.assertEqual(len(self.told(text)), times, self.lines)
        self.assertTrue(all(line.startswith("info ") for line in self.told(text)))

    def test_a_node_comes_and_another_goes(self) -> None:
        self.cluster.names[4] = "delta"
        node = self.cluster.make(4)
        self.cluster.result(self.lead.add_learner(4, node.address))
        self.everywhere("node 4 (delta) at node4:7000 was added to the cluster as a learner. Voters: 1, 2, 3", 4)
        self.everywhere("the members are node 1 at node1:7000, node 2 at node2:7000, node 3 at node3:7000", 1)
        self.cluster.result(self.lead.add_voter(4))
        self.everywhere("node 4 (delta) at node4:7000 is a voter now. Voters: 1, 2, 3, 4", 4)
        gone = self.follower.node_id
        left = ", ".join(str(node_id) for node_id in (1, 2, 3, 4) if node_id != gone)
        self.cluster.result(self.lead.remove_voter(gone))
        self.everywhere(f"node {gone} at node{gone}:7000 was removed from the cluster. Voters: {left}", 4)

    def test_a_member_moves(self) -> None:
        """Nobody says that it was where it was only to come to."""
        node = self.follower
        self.cluster.result(self.lead.change_address(node.node_id, "planned:7000", force=True))
        self.everywhere(f"node {node.node_id} at {node.address} is to move to planned:7000", 3)
        self.cluster.network.attach("elsewhere:7000", node)
        self.cluster.result(self.lead.change_address(node.node_id, "elsewhere:7000"))
        self.everywhere(f"node {node.node_id} at elsewhere:7000 was at {node.address} before", 3)

    def test_who_starts_says_who_is_a_member(self) -> None:
        node_id = self.follower.node_id
        self.cluster.crash(node_id)
        self.cluster.make(node_id)
        self.cluster.run(3.0)
        (line,) = self.told("the members are")
        self.assertEqual(re.findall(r"node (\d) at", line), ["1", "2", "3"])


class PeerTests(HeadlineTests):
    def test_a_peer_that_is_down_is_named_once(self) -> None:
        """Operators learn that a member is away, and that it is back; a minute of it is one line."""
        away, address = self.follower.node_id, self.follower.address
        self.cluster.isolate(self.follower)
        self.cluster.run(60.0)
        told = self.told(f"node {away} at {address} has not responded for 3 s: no reply within")
        self.assertEqual((len(told), told[0].split()[0]), (1, "warn"))
        self.cluster.network.heal()
        self.cluster.run(5.0)
        self.assertEqual(len(self.told(f"node {away} responds again")), 1)
        self.assertEqual(len(self.told("has not responded")), 3, "the one that was cut off missed two")

    def test_a_short_silence_is_nobodys_business(self) -> None:
        self.cluster.isolate(self.follower)
        self.cluster.run(1.0)
        self.cluster.network.heal()
        self.cluster.run(5.0)
        self.assertEqual(self.told("respond"), [])

    def test_who_leads_is_told(self) -> None:
        """Each follower names the leader of the new term."""
        old = self.lead.node_id
        self.cluster.crash(old)
        new = self.cluster.leader()
        self.cluster.run(1.0)
        other = next(i for i in (1, 2, 3) if i not in (old, new.node_id))
        self.assertTrue(self.told(f"node {other} follows node {new.node_id} in term {new.metrics().term}"))


class WaitingTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.lines = log_lines(self)

    def waits(self, node_id: int) -> list[str]:
        return [line for line in self.lines if f"node {node_id} has waited for" in line]

    def test_whom_a_bootstrap_waits_for(self) -> None:
        """Two of three are up: after a few seconds their logs say who is missing, and the error of the last attempt."""
        cluster = NodeCluster(self)
        members = [cluster.member(node_id) for node_id in (1, 2, 3)]
        waiting = [cluster.make(node_id).bootstrap(members) for node_id in (1, 2)]
        cluster.run(2.0)
        self.assertEqual(self.waits(1) + self.waits(2), [])
        cluster.run(28.0)
        told = "warn node 1 has waited for the other initial members for "
        self.assertEqual(len(self.waits(1)), 1, "no line for each attempt")
        self.assertTrue(self.waits(1)[0].startswith(told), self.waits(1))
        self.assertTrue(self.waits(1)[0].endswith("node 3 at node3:7000 does not respond (the connection was refused)"))
        self.assertEqual(len(self.waits(2)), 1)
        cluster.make(3)
        cluster.run(20.0)
        self.assertIn("node 3 at node3:7000 runs, but has not been told to bootstrap the cluster", self.waits(1)[1])
        cluster.run(600.0, step=0.5)
        self.assertIn(len(self.waits(1)), range(4, 9), "ten minutes of it are a few lines")
        cluster.result(cluster.nodes[3].bootstrap(members))
        for each in waiting:
            cluster.result(each)

    def test_what_a_joining_node_waits_for(self) -> None:
        """An address that does not respond is named with the reason; and what is missing when one does."""
        cluster = NodeCluster(self)
        cluster.begin(1)
        node = cluster.make(4)
        _ = node.join(["nowhere:1"]).addErrback(lambda _: None)
        cluster.run(30.0)
        self.assertEqual(len(self.waits(4)), 1)
        self.assertTrue(self.waits(4)[0].endswith("nowhere:1 does not respond (the connection was refused)"))
        other = cluster.make(5)
        _ = other.join([cluster.address(1)]).addErrback(lambda _: None)
        cluster.run(5.0)
        waits = "info node 5 is not a member: it waits to be added to the cluster"
        self.assertIn(f"{waits}. What to do: zconsensus member add 5 node5:7000", self.lines)

    def test_two_nodes_that_would_join_each_other(self) -> None:
        """Neither belongs to a cluster, so both would wait for ever without a word."""
        cluster = NodeCluster(self)
        for one, other in ((4, 5), (5, 4)):
            _ = cluster.make(one).join([cluster.address(other)]).addErrback(lambda _: None)
        cluster.run(10.0)
        self.assertIn("node 5 at node5:7000 belongs to no cluster yet", self.waits(4)[0])
