"""The store's commands and clients reach only the cluster that they are meant for."""

from __future__ import annotations

import os
from unittest.mock import patch

import pytest
from twisted.internet.task import Clock

from tests.kits.web.fake_cluster import ONE, THREE, TUNNEL, TWO
from tests.kits.web.remote import RemoteTestCase
from zlayer_consensus.contrib.kv import APPLICATION, KeyValueClient


class TunnelTests(RemoteTestCase):
    """The members advertise addresses at which this machine reaches a different cluster."""

    application = APPLICATION

    def setUp(self) -> None:
        super().setUp()
        self.cluster.foreign = {ONE, TWO, THREE}
        self.members_report(leader=1)

    @pytest.mark.slow
    def test_put_and_del_do_not_write_to_another_cluster_at_a_member_address(self) -> None:
        keys = [f"k{each}" for each in range(9)]
        for key in keys:
            self.run_program("kv", "put", key, "", "--endpoints", TUNNEL)
        self.run_program("kv", "del", *keys, "--endpoints", TUNNEL)
        self.assertEqual(self.cluster.other.applied, 0)

    def test_commands_refuse_a_cluster_with_another_id(self) -> None:
        options = "--endpoints", TUNNEL, "--cluster-id", "0" * 32
        self.assertIn("a restore gives", self.run_program("kv", "put", "a", "b", *options, exit_code=14).stderr)
        self.assertEqual(self.node.applied, 0)
        self.run_program("kv", "get", "a", "--cluster-id", "", exit_code=2)


class OptionsTests(RemoteTestCase):
    application = APPLICATION

    def test_client_reads_environment_variables_only_if_given_no_addresses(self) -> None:
        with patch.dict(os.environ, ZCONSENSUS_ENDPOINTS="a:1", ZCONSENSUS_CLUSTER_ID="a" * 32):
            self.assertEqual(KeyValueClient(Clock(), agent=self.cluster).cluster_id, "a" * 32)
            self.assertEqual(KeyValueClient(Clock(), ["b:2"], agent=self.cluster).cluster_id, "")
