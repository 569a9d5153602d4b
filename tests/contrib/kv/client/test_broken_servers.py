"""What the store's client does with responses that no node sends."""

from __future__ import annotations

import pytest

from tests.contrib.kits.kv.fake_cluster import StoreClientTestCase
from tests.kits.web.fake_cluster import ONE, TWO
from tests.kits.web.nonsense import NONSENSE, frame
from zlayer_consensus.contrib.kv._client import _stream
from zlayer_consensus.errors import ClusterUnreachable, ConsensusError, OutcomeUnknown


class BrokenServerTests(StoreClientTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.client = self.make(ONE, discover=False, timeout=0.05)  # time for one attempt
        self.result(self.client.put("a", ""))

    @pytest.mark.slow
    def test_read_fails_as_unreachable_and_write_has_an_unknown_outcome(self) -> None:
        for status, body in NONSENSE:
            self.cluster.replace_responses(status, body)
            self.error(ClusterUnreachable, self.client.get("a"))
            self.error(ClusterUnreachable, self.client.leases())
            self.error(OutcomeUnknown, self.client.put("a", ""))

    def test_reply_that_cannot_be_the_result_of_its_call_counts_as_lost(self) -> None:
        put, found = [1, 2, 2, 1], [3, 2, [], False]
        for body in (
            b"\0\0\0\1\1",
            frame(put, position=1),
            frame(put, 204),
            *map(frame, (None, [], [1], [1, "2", 2, 1], [*put, [b"a", b"short"]], found)),
        ):
            self.cluster.replace_responses(200, body)
            self.error(OutcomeUnknown, self.client.put("a", ""))
        for result in (put, [3, 2, [], True], [3, 2, [[1, bytes(99)]], False]):
            self.cluster.replace_responses(200, frame(result))
            self.error(ClusterUnreachable, self.client.range())

    def test_watch_continues_at_another_member(self) -> None:
        self.cluster.silent = {TWO}
        lines = (b"[]\n", b'{"result": {"compact_revision": 1e999}}\n', b'{"error": 1}\n')
        for status, body in (*NONSENSE, *((200, each) for each in lines)):
            self.cluster.replace_responses(status, body, ONE)
            watch = self.make(ONE, TWO, discover=False).watch("a", start_revision=1)
            reading = watch.read()
            self.wait(0.1)
            self.assertNoResult(reading)
            self.assertEqual(self.addresses()[-2:], [ONE, TWO])
            watch.close()

    def test_watch_fails_at_a_message_without_an_end(self) -> None:
        self.patch(_stream, "MAX_RESPONSE_BYTES", 1000)
        watch = _stream.HttpWatch(self.clock, ONE, 10, lambda: None)
        reading = watch.read()
        watch.dataReceived(bytes(1000))
        self.assertNoResult(reading)
        watch.dataReceived(b" ")
        self.failureResultOf(reading, ConsensusError)
