"""What ``zconsensus status`` and ``doctor`` say about the releases of a class."""

from __future__ import annotations

from typing import Any
from unittest.mock import patch

import msgspec
import pytest
from msgspec import structs
from treq.testing import StubTreq

from tests.kits.simulated_nodes.node_cluster import NodeTestCase
from tests.kits.web.fake_node import member
from tests.kits.web.hosts import PLAIN, client_resource
from tests.kits.web.remote import RemoteTestCase
from zlayer_consensus.cli._cluster._doctor_cluster import examine_setup
from zlayer_consensus.cli._cluster._survey import Response
from zlayer_consensus.raft import Membership
from zlayer_consensus.status import (
    BackupStatus,
    ReleaseStatus,
    Status,
)


class StatusTests(RemoteTestCase):
    @pytest.mark.slow
    def test_status_and_doctor_name_pending_and_running_migrations(self) -> None:
        self.node.membership = Membership.initial([member(1)])
        for is_migrating, text in ((False, "has pending migrations: a, b"), (True, "runs the migrations a, b")):
            release = ReleaseStatus("abc", 0, 1, pending=("a", "b"), is_migrating=is_migrating)
            status = structs.replace(self.node.metrics(), release=release)
            with patch.object(self.node, "metrics", return_value=status):
                self.assertIn(text, self.run_program("status").stdout)
                self.assertIn(text, self.run_program("doctor", exit_code=1).stdout)

    @pytest.mark.slow
    def test_status_lists_the_fields_that_a_release_has_dropped(self) -> None:
        self.node.membership = Membership.initial([member(1)])
        status = structs.replace(self.node.metrics(), release=ReleaseStatus("abc", 2, 2, unused_fields=("a", "b")))
        with patch.object(self.node, "metrics", return_value=status):
            self.assertIn("has fields that the release lacks: a, b", self.run_program("status").stdout)


class DoctorTests(NodeTestCase):
    def response(self, node_id: int, release: str) -> Response:
        """Return a node's status, as if it ran this release and made backups."""
        http: Any = StubTreq(client_resource(self.cluster.nodes[node_id], PLAIN, clock=self.cluster.clock))
        request = http.get("http://127.0.0.1/v1/status")
        http.flush()
        status = msgspec.json.decode(self.successResultOf(self.successResultOf(request).content()), type=Status)
        status = structs.replace(status, backup=BackupStatus("", 0), release=ReleaseStatus(release))
        return Response(f"client{node_id}:8000", status, now_ms=status.time_ms)

    @pytest.mark.slow
    def test_voters_with_different_releases_are_reported(self) -> None:
        others = [self.response(1, "a-1"), self.response(2, "a-1")]
        self.assertEqual([*examine_setup([*others, self.response(3, "a-1")])], [])
        [found] = examine_setup([*others, self.response(3, "a-2")])
        self.assertIn("a-1 at node-2 (client2:8000), a-2 at node-3", found.problem)
