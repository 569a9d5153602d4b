"""A member of the store whose digest fails stands aside. It stops only for a digest that is another one."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from tests.contrib.kits.kv.kv_model import ServiceTestCase
from zlayer_consensus._access.rights import ANYBODY
from zlayer_consensus.contrib.kv import Put, Range, Watch
from zlayer_consensus.errors import StandsAside


@pytest.mark.slow
class FailedDigestTests(ServiceTestCase):
    def test_reads_and_watches_fail_with_the_reason_until_a_digest_agrees(self) -> None:
        self.start(3)
        node_id = self.follower()
        node = self.cluster.node(node_id)
        service = self.at(node_id)
        watcher = self.cluster.wait(service.watch(ANYBODY, Watch(b"watched")))
        self.execute(Put(b"a", b"1"))

        fault = self.patch(node.machine, "state_digest", Mock(side_effect=MemoryError))
        self.assertRaises(MemoryError, self.cluster.advance, 100)  # the test cluster raises what is logged
        self.flushLoggedErrors(MemoryError)
        self.cluster.advance_until(lambda: node.metrics().stands_aside)
        self.assertFalse(node.metrics().stopped)
        for call in (watcher.read, lambda: service.range(ANYBODY, Range(b"a"))):
            self.assertRaises(StandsAside, self.cluster.wait, call())

        fault.restore()
        self.cluster.advance_until(lambda: node.metrics().ready, timeout=100)
        self.assertEqual(self.keys(at=node_id), [b"a"])
