"""Full disks of which other programs have taken all: what is held for log and snapshots has to do (S-10)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from twisted.internet.defer import gatherResults
from twisted.trial.unittest import SynchronousTestCase

from zlayer_consensus.errors import DeadlineExceeded, OutOfSpace, TransferInProgress
from zlayer_consensus.kv import (
    ANYBODY,
    MAX_KEY_BYTES,
    Compare,
    Comparison,
    Delete,
    KeyValueService,
    Put,
    Target,
    Txn,
    encode,
)

from ...kits.node_cluster import parts
from .test_space import SmallDisks, SmallStoreDisks

KEYS = 200
SETTINGS: dict[str, Any] = {
    "snapshot_logs_since_last": 10_000,
    "max_in_snapshot_log_to_keep": 5,
    "low_space_bytes": 100_000,
}


class NothingLeftTests(SynchronousTestCase):
    """S-10: somebody else has the last byte of every disk. Deletions get through, and the nodes make space of them."""

    def filled(self, kind: type[SmallDisks], size: int, *, snapshot: bool = True, **settings: Any) -> SmallDisks:
        """Return a cluster with some keys on disks without any space.

        :param snapshot: whether there is one, which no policy asked for.
        """
        c = kind(self, **SETTINGS | settings)
        c.begin(1, 2, 3)
        c.run(1.0)
        values = kind is SmallStoreDisks
        for number in range(KEYS):
            put = encode(Put(b"k%d" % number, b"v" * size)) if values else ["set", f"k{number}", "v" * size]
            c.result(c.leader().propose(put))
        c.settle()
        for node in c.nodes.values() if snapshot else ():
            c.result(node.trigger("snapshot"))
        c.run(3.0)
        c.limit(1, 2, 3, room=0)
        return c

    def delete_all(self, c: SmallDisks, then: Callable[[], object] = lambda: None) -> None:
        """Delete every key, as fast as it goes; none may be refused.

        :param then: called after each.
        """
        values = isinstance(c, SmallStoreDisks)
        for number in range(KEYS):
            key = number * 7 % KEYS
            delete: Any = encode(Delete(b"k%d" % key)) if values else ["delete", f"k{key}"]
            while True:
                found = c.outcome(c.leader().propose(delete, frees_space=True, timeout=60.0), 60.0)
                error = getattr(found, "value", None)
                if error is None:
                    break
                assert isinstance(error, TransferInProgress), error
                c.run(0.5)
            then()
        self.assertEqual([False] * 3, [node.metrics().stopped for node in c.nodes.values()])

    def take(self, c: SmallDisks) -> None:
        """Somebody else takes what has come free."""
        for disk in c.disks.values():
            disk.capacity = min(disk.capacity or 0, disk.used())

    def test_large_values(self) -> None:
        c = self.filled(SmallDisks, 1000)
        self.delete_all(c)
        c.until(lambda: not any(node.metrics().full for node in c.nodes.values()), 300.0)
        self.assertEqual(1, c.result(c.leader().propose(["set", "again", "v"])))

    @pytest.mark.slow
    def test_somebody_takes_all_that_comes_free(self) -> None:
        """What a node makes free goes to its own reserves first."""
        for kind, size, snapshot in (
            (SmallDisks, 1000, True),
            (SmallDisks, 1000, False),
            (SmallDisks, 1, True),
            (SmallStoreDisks, 1000, True),
            (SmallStoreDisks, 1000, False),
        ):
            c = self.filled(kind, size, snapshot=snapshot)

            self.delete_all(c, lambda c=c: self.take(c))  # type: ignore[misc]

    def test_much_room_for_the_log_is_none_for_others(self) -> None:
        """The state is smaller than what is to stay free."""
        c = self.filled(SmallDisks, 1000, snapshot=False, low_space_bytes=1_000_000)
        self.delete_all(c, lambda: self.take(c))

    def test_who_is_refused_may_ask_again_at_once(self) -> None:
        """Deletions that wait beside it are not refused with it."""
        c = self.filled(SmallDisks, 100)
        c.until(lambda: all(node.metrics().full for node in c.nodes.values()))
        c.run(2.0)
        leader, asked = c.leader(), 0

        def ask(_: object = None) -> None:
            nonlocal asked
            asked += 1
            if asked < 100:
                _ = leader.propose(["set", "k1", "v"]).addErrback(ask)

        deleted: list[Any] = []
        for number in range(20):
            ask()
            _ = leader.propose(["delete", f"k{number}"], frees_space=True).addBoth(deleted.append)
        c.run(5.0)
        self.assertEqual((100, [True] * 20), (min(asked, 100), deleted))

    def test_burst_of_deletions_that_is_larger_than_the_reserve(self) -> None:
        c = self.filled(SmallDisks, 100)
        c.until(lambda: all(node.metrics().full for node in c.nodes.values()))
        c.run(2.0)
        leader = c.leader()
        burst = [leader.propose(["delete", "k" * 500], frees_space=True, timeout=60.0) for _ in range(400)]
        self.assertEqual([False] * 400, c.outcome(gatherResults(burst, consumeErrors=True), 60.0))
        self.assertEqual([False] * 3, [node.metrics().stopped for node in c.nodes.values()])

    def test_transaction_that_is_larger_than_the_reserve(self) -> None:
        """It is refused, although it only deletes. The largest single deletion is not."""
        c = self.filled(SmallStoreDisks, 100)
        c.until(lambda: all(node.metrics().full for node in c.nodes.values()))
        c.run(2.0)
        service = KeyValueService(c.leader())
        large = Txn((Compare(b"k1", Target.VALUE, Comparison.LESS, bytes(1 << 20)),), (Delete(b"k1"),))
        c.error(service.execute(ANYBODY, large), OutOfSpace)
        c.result(service.execute(ANYBODY, Delete(b"a" * MAX_KEY_BYTES, b"b" * MAX_KEY_BYTES)))

    def test_a_new_leader_whose_followers_have_next_to_no_space(self) -> None:
        """They take its first entry: without that nothing would be committed, nothing purged, no space come back."""
        c = self.filled(SmallDisks, 100)
        leader, others = c.leader(), c.followers()
        wanted = leader.metrics().last.index + 50
        for number in range(50):
            _ = leader.propose(["set", f"new{number}", "v" * 900]).addErrback(lambda _: None)
        while any(node.metrics().last.index < wanted for node in others):
            c.clock.advance(0.0002)
        self.assertTrue(any(node.metrics().commit_index < wanted for node in others))
        c.crash(leader.node_id)
        heir = c.leader({node.node_id for node in others})
        self.assertIs(True, c.outcome(heir.propose(["delete", "k1"], frees_space=True, timeout=60.0), 60.0))

    def test_what_waits_for_space_has_its_deadline(self) -> None:
        """And what does not free space is refused at once, also behind it."""
        c = self.filled(SmallDisks, 100)
        c.until(lambda: all(node.metrics().full for node in c.nodes.values()))
        c.run(2.0)
        leader = c.leader()
        pressed = property(lambda space: True)
        self.patch(type(parts(leader).space), "writes_must_wait", pressed)
        began = c.clock.seconds()
        waiting = leader.propose(["delete", "k1"], frees_space=True)
        self.assertIsInstance(c.error(leader.propose(["set", "k1", "v"])), OutOfSpace)
        self.assertLess(c.clock.seconds() - began, 1.0)
        self.assertIsInstance(c.error(waiting, DeadlineExceeded, 60.0), DeadlineExceeded)
        c.run(0.1)
        self.assertEqual(0, leader.metrics().pending_proposals)
