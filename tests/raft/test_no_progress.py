"""A leader steps down if its heartbeats get replies, but its entries do not arrive."""

from __future__ import annotations

from unittest import TestCase

from tests.kits.core_cluster import CoreCluster, Envelope, Node
from tests.kits.core_scripts import led
from zlayer_consensus.raft import AppendRequest, Role

LIMIT = 9.0


def is_append_of_node_1(envelope: Envelope) -> bool:
    return envelope.source == 1 and isinstance(envelope.message, AppendRequest)


def stuck(size: int = 3) -> tuple[CoreCluster, Node]:
    """Return a cluster whose leader has an entry, and loses all appends."""
    c, lead = led(size)
    c.loses = is_append_of_node_1
    lead.write(b"large")
    return c, lead


class NoProgressTests(TestCase):
    def test_leader_without_progress_is_replaced(self) -> None:
        c, lead = stuck()
        c.advance(LIMIT - 0.1)
        self.assertIs(lead.role, Role.LEADER)
        c.advance(0.5)
        self.assertEqual([each.reason for each in lead.stepped_down], ["no_progress"])
        c.advance(4.0)
        self.assertNotEqual(c.leader().id, 1)

    def test_deposed_leader_campaigns_again_later(self) -> None:
        """Its log is the longest, so it is the only node that can be elected after another voter fails."""
        c, lead = stuck()
        c.advance(LIMIT + 0.4)
        c[3].crash()
        c.loses = lambda _: False
        c.advance(LIMIT - 1.0)
        self.assertIsNot(lead.role, Role.LEADER)
        c.advance(5.0)
        self.assertEqual(c[2].commands, [b"large"])

    def test_only_newly_received_bytes_count_as_progress(self) -> None:
        c, lead = stuck()
        after = lead.core.commit_index
        for size in range(1, 30):
            lead.core.progressed(2, (after, size), c.now)
            c.advance(1.0)
        self.assertIs(lead.role, Role.LEADER)
        for size in range(1, 11):
            lead.core.progressed(2, (after, size), c.now)
            c.advance(1.0)
        self.assertIsNot(lead.role, Role.LEADER)

    def test_leader_stays_if_the_others_are_not_a_majority(self) -> None:
        c, lead = stuck(2)
        c.advance(60.0)
        self.assertEqual(lead.stepped_down, [])

    def test_leader_stays_if_only_the_disks_of_followers_are_slow(self) -> None:
        c, lead = led()
        c[2].hold_disk = c[3].hold_disk = True
        lead.write(b"x")
        c.advance(60.0)
        self.assertEqual(lead.stepped_down, [])

    def test_idle_time_does_not_count_as_lack_of_progress(self) -> None:
        c, lead = led()
        c.advance(60.0)
        c.loses = lambda envelope: isinstance(envelope.message, AppendRequest)
        lead.write(b"x")
        c.advance(LIMIT - 0.1)
        self.assertEqual(lead.stepped_down, [])


class SecondFaultTests(TestCase):
    """A stuck leader is replaced despite a second fault, as long as a majority of the voters is healthy."""

    def check_replaced(self, c: CoreCluster, lead: Node) -> None:
        c.advance(LIMIT + 0.5)
        self.assertEqual([each.reason for each in lead.stepped_down], ["no_progress"])
        c.advance(8.0)
        c.leader().write(b"next", seconds=0.5)
        self.assertEqual(c[3].commands[-1:], [b"next"])

    def test_leader_steps_down_although_the_disk_of_a_follower_is_full(self) -> None:
        c, lead = stuck(5)
        c[5].input("space", True)
        self.check_replaced(c, lead)

    def test_leader_steps_down_although_the_disk_of_a_follower_hangs(self) -> None:
        c, lead = led(5)
        c[5].hold_disk = True
        lead.write(b"small")
        c.loses = is_append_of_node_1
        lead.write(b"large")
        self.check_replaced(c, lead)

    def test_leader_steps_down_although_one_follower_receives_bytes(self) -> None:
        c, lead = stuck(5)
        for size in range(1, 11):
            lead.core.progressed(5, (lead.core.commit_index, size), c.now)
            c.advance(1.0)
        self.assertEqual([each.reason for each in lead.stepped_down], ["no_progress"])

    def test_leader_steps_down_although_its_own_disk_is_full(self) -> None:
        c, lead = stuck()
        lead.input("space", True)
        self.check_replaced(c, lead)

    def test_leader_steps_down_although_its_own_disk_hangs(self) -> None:
        c, lead = led()
        c.loses, lead.hold_disk = is_append_of_node_1, True
        lead.write(b"large")
        self.check_replaced(c, lead)

    def test_leader_stays_if_the_healthy_voters_are_not_a_majority(self) -> None:
        c, lead = stuck(5)
        c[4].input("space", True)
        c[5].input("space", True)
        c.advance(60.0)
        self.assertEqual(lead.stepped_down, [])
