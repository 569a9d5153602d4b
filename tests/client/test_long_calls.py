"""Calls whose time grows with the data: backups, snapshots and new members."""

from __future__ import annotations

from hashlib import sha256
from typing import Any

import pytest
from twisted.internet.defer import Deferred
from twisted.internet.task import LoopingCall, deferLater

from tests.kits.storage.backups import real_snapshot
from tests.kits.web.fake_cluster import ONE, ClientTestCase
from zlayer_consensus.client import _cluster_calls
from zlayer_consensus.client._drivers._progress import ProgressReader
from zlayer_consensus.daemon._api import _progress
from zlayer_consensus.errors import ClusterUnreachable, DeadlineExceeded, SnapshotFailed, StorageFull
from zlayer_consensus.status import LogPosition


class SlowSnapshotTests(ClientTestCase):
    """The node's snapshot makes progress until the test ends that."""

    def setUp(self) -> None:
        super().setUp()
        self.node.clock, self.node.hold = self.clock, True
        self.node.readers = [real_snapshot()]
        self.chunks: list[bytes] = []
        self.steps = LoopingCall(lambda: setattr(self.node, "progress", f"is at {self.clock.seconds():g}"))
        self.steps.clock = self.clock
        _ = self.steps.start(1.0)

    def wait(self, seconds: float) -> None:
        self.cluster.flush()
        for _ in range(round(seconds)):
            self.clock.advance(1.0)
            self.cluster.flush()

    def assert_backup_arrives(self, backup: Deferred[int]) -> None:
        self.assertNoResult(backup)
        self.node.release()
        self.assertEqual(self.result(backup, 1), 70)
        data = b"".join(self.chunks)
        self.assertEqual(sha256(data[:-32]).digest(), data[-32:])
        self.assertEqual(self.addresses(), [ONE])

    def test_backup_waits_as_long_as_the_snapshot_makes_progress(self) -> None:
        backup = self.client.backup(self.chunks.append)
        self.wait(700)
        self.assert_backup_arrives(backup)

    def test_backup_fails_when_the_snapshot_hangs_and_starts_no_other(self) -> None:
        backup = self.client.backup(self.chunks.append)
        self.wait(5)
        self.steps.stop()
        self.wait(295)
        self.assertNoResult(backup)
        self.assertIn("node 1 is at 5", str(self.error(DeadlineExceeded, backup, 10)))
        self.assertEqual(self.addresses(), [ONE])

    def test_timeout_of_the_caller_holds_in_spite_of_progress(self) -> None:
        self.patch(self.node, "snapshot", Deferred)
        for call in (lambda: self.client.backup(self.fail, timeout=20), lambda: self.client.snapshot(timeout=20)):
            waiting: Deferred[Any] = call()
            self.wait(19)
            self.assertNoResult(waiting)
            self.assertEqual(self.error(DeadlineExceeded, waiting, 1).seconds, 20)
        self.assertEqual(self.addresses(), [ONE, ONE])

    def test_timeout_of_the_caller_does_not_limit_a_download_that_goes_on(self) -> None:
        reader, read = self.node.readers[0], self.node.readers[0].read
        self.patch(reader, "read", lambda *where: deferLater(self.clock, 15, read, *where))
        backup = self.client.backup(self.chunks.append, timeout=20)
        self.wait(15)
        self.node.release()
        self.assertEqual(self.result(backup, 80), 70)

    def test_error_after_progress_is_raised_as_the_error_of_the_node(self) -> None:
        for error in (StorageFull("writing", "the snapshot", "no space"), SnapshotFailed(7, "a bug")):
            failing = Deferred[Any]()
            self.patch(self.node, "open_backup", lambda failing=failing, **_: failing)
            backup = self.client.at(ONE).backup(self.fail)
            self.wait(3)
            failing.errback(error)
            self.assertEqual(str(self.error(type(error), backup, 1)), str(error))

    def test_snapshot_waits_as_long_as_it_makes_progress(self) -> None:
        taking = Deferred[LogPosition]()
        self.patch(self.node, "snapshot", lambda: taking)
        snapshot = self.client.snapshot()
        self.wait(400)
        taking.callback(LogPosition(3, 9))
        self.assertEqual(self.result(snapshot, 1), LogPosition(3, 9))

    def test_backup_waits_for_a_member_that_reports_no_progress(self) -> None:
        """A proxy may remove the header that asks for it."""
        self.patch(_progress, "_HEADER", b"x-unknown")
        backup = self.client.backup(self.chunks.append)
        self.wait(290)
        self.assert_backup_arrives(backup)

    def test_client_that_asks_for_no_progress_gets_the_file_alone(self) -> None:
        self.patch(_cluster_calls, "ASK_FOR_PROGRESS", {})
        self.patch(ProgressReader, "reads", staticmethod(lambda *_: False))
        backup = self.client.backup(self.chunks.append)
        self.wait(5)
        self.assert_backup_arrives(backup)

    def test_timeout_that_ends_before_the_first_progress_does_not_blame_the_member(self) -> None:
        self.patch(self.node, "snapshot", Deferred)
        self.steps.stop()
        for call in (lambda: self.client.backup(self.fail, timeout=1), lambda: self.client.snapshot(timeout=1)):
            self.assertIn("snapshot did not finish within 1 s", str(self.error(DeadlineExceeded, call(), 2)))

    def test_calls_fail_after_the_usual_timeout_if_no_member_responds(self) -> None:
        self.cluster.silent = {ONE}
        client = self.client.at(ONE)
        for call in (client.backup(self.fail), client.snapshot(), client.add_member(4, "10.0.0.4:7000")):
            self.error(ClusterUnreachable, call, 11)

    def test_new_member_has_minutes_to_catch_up_by_default(self) -> None:
        adding = self.client.add_member(4, "10.0.0.4:7000")
        self.wait(290)
        self.node.release()
        self.assertIn(4, self.result(adding, 1).voter_ids)


_RESPONSE = b'node 1 copies\nnode 1 checks\n{"index":7,"bytes":5}\n{a\nb}'


@pytest.mark.parametrize("size", [1, 2, 14, 40, 100])
def test_progress_and_file_are_separated_wherever_the_chunks_end(size: int) -> None:
    lines: list[str] = []
    reader = ProgressReader(lines.append)
    file = b"".join(reader.feed(_RESPONSE[at : at + size]) for at in range(0, len(_RESPONSE), size))
    assert (lines, file, reader.response() is None) == (["node 1 copies", "node 1 checks"], b"{a\nb}", False)


def test_response_with_progress_is_incomplete_wherever_it_is_cut() -> None:
    for end in range(len(_RESPONSE)):
        reader = ProgressReader(bool)
        reader.feed(_RESPONSE[:end])
        assert reader.response() is None, end
