"""After a restore, ``context.index`` goes on from the time of the restore, so that ids do not repeat."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any
from unittest import mock

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.simulated_nodes.disasters import back_up, restore, restore_survivors
from tests.kits.simulated_nodes.node_cluster import DiskCluster, propose_all
from zlayer_consensus import Application
from zlayer_consensus._encoding import cbor
from zlayer_consensus.contrib import replicated
from zlayer_consensus.storage._offline import restore as restoring

NOW_MS = 1_800_000_000_000
DAY_MS = 86_400_000


@dataclass
class Tickets(replicated.Replicated):
    last: int = 0

    @replicated.command
    def issue(self) -> int:
        self.last = self.context.index
        return self.last


@pytest.mark.slow
class RestoredIndexTests(SynchronousTestCase):
    def setUp(self) -> None:
        application = Application(Tickets)
        self.cluster = DiskCluster(self, application=lambda: (application.make_machine(),))
        self.cluster.application = application
        self.cluster.bootstrap(1, 2, 3)
        self.issued: list[int] = []
        self.issue()

    def issue(self) -> int:
        """Issue several ids at once, check that all so far have risen, and return the first."""
        ids = self.cluster.result(propose_all(self.cluster.leader(), [Tickets.issue()] * 3))
        self.issued += ids
        self.assertEqual(self.issued, sorted(set(self.issued)))
        return ids[0]

    def start(self) -> None:
        for node_id in (1, 2, 3):
            self.cluster.make(node_id)

    def restore(self, time_ms: int) -> None:
        """Restore a backup that lacks the newest ids."""
        backup = back_up(self.cluster, self.cluster.leader())
        self.issue()
        restore(self.cluster, backup, 1, 2, 3, time_ms=time_ms)
        self.start()

    def test_ids_go_on_from_the_time_of_the_restore_and_log_indexes_stay(self) -> None:
        self.restore(NOW_MS)
        self.assertIn(self.issue() - NOW_MS * 1000, range(10))
        self.assertLess(self.cluster.leader().metrics().last.index, 30)

    def test_ids_keep_rising_after_a_new_leader_a_replay_and_a_snapshot(self) -> None:
        self.restore(NOW_MS)
        self.issue()
        self.cluster.result(self.cluster.leader().transfer_leadership())
        self.issue()

        self.cluster.power_failure(1, 2, 3)
        self.start()
        self.issue()

        for node_id in (1, 2, 3):
            self.cluster.result(self.cluster.nodes[node_id].snapshot())
        self.cluster.power_failure(1, 2, 3)
        self.start()
        self.assertIn(self.issue() - NOW_MS * 1000, range(100))

    def test_ids_do_not_fall_if_an_earlier_restore_had_a_clock_that_was_ahead(self) -> None:
        self.restore(NOW_MS + DAY_MS)
        self.issue()
        restore_survivors(self.cluster, 1, 2, 3, time_ms=NOW_MS)
        self.start()
        self.assertGreater(self.issue(), (NOW_MS + DAY_MS) * 1000)

    def test_time_of_the_backup_counts_if_the_clock_is_behind(self) -> None:
        self.restore(time_ms=77)
        self.assertGreater(self.issue(), 1_700_000_000 * 10**6)

    def test_ids_stay_exact_in_javascript_whatever_the_clock_says(self) -> None:
        self.restore(time_ms=100 * NOW_MS)
        self.assertLess(self.issue(), 2**53 - 2**47)

    def test_entry_of_a_restore_by_version_0_11_skips_nothing(self) -> None:
        def without_first_call(fields: dict[str, Any]) -> bytes:
            return cbor.dumps({name: fields[name] for name in ("old_cluster", "new_cluster")})

        with mock.patch.object(restoring, "cbor", mock.Mock(dumps=without_first_call)):
            restore_survivors(self.cluster, 1, 2, 3, time_ms=NOW_MS)
        self.start()
        self.assertLess(self.issue(), 30)
