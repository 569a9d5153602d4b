"""The store's quota, as the configuration file of a real node sets it."""

from __future__ import annotations

import tempfile

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.real_nodes.single_node import Node


class QuotaTests(SynchronousTestCase):
    @pytest.mark.slow
    def test_write_over_quota_gets_507_until_a_key_is_deleted(self) -> None:
        node = Node(self.enterContext(tempfile.TemporaryDirectory()) + "/node")
        node.write(1, extra="[storage]\nquota_bytes = 1048576\n", application="kv")
        with node.running():
            self.assertEqual([node.get(f"/v1/kv/{key}", "PUT", bytes(600_000))[0] for key in "abc"], [200, 200, 507])
            self.assertIn("zconsensus_store_quota_bytes 1.048576e+06", str(node.get("/metrics")[1]))
            self.assertEqual([node.get("/v1/kv/a", "DELETE")[0], node.get("/v1/kv/c", "PUT", b"")[0]], [200, 200])
