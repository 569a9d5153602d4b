"""The problems that the store reports."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase

from tests.contrib.kits.kv.etcd_wire import EtcdCase
from tests.contrib.kits.kv.hosts import store_host
from tests.contrib.kits.kv.kv_model import Replica
from tests.kits.web.fake_node import FakeNode
from zlayer_consensus import ConsensusConfig, Host, Status
from zlayer_consensus._access.admission import RequestKind
from zlayer_consensus.contrib.kv import APPLICATION, Grant, KeepAlive, KeyValueMachine, Revoke, _reports
from zlayer_consensus.contrib.kv._commands import AsClient
from zlayer_consensus.status import Problem


def problems_at(host: Host, role: str) -> list[Problem]:
    status = Status(node_id=1, incarnation="01", role=role)
    return [each.problem() for each in host.listener.reports.problems(status)]


def problems(role: str, machine: KeyValueMachine, quota_bytes: int = 1 << 30) -> list[Problem]:
    node = FakeNode(APPLICATION)
    node.machine = machine
    return problems_at(store_host(node, node.clock, config=ConsensusConfig(quota_bytes=quota_bytes))[0], role)


class LimitTests(SynchronousTestCase):
    def test_full_store_is_an_error_on_the_leader_and_a_warning_on_followers(self) -> None:
        self.patch(KeyValueMachine, "memory_bytes", 900)
        for role, quota, expected in (
            ("leader", 2000, []),
            ("leader", 1000, [("quota_near", "warning")]),
            ("follower", 900, [("quota_near", "warning")]),
            ("leader", 900, [("quota_reached", "error")]),
        ):
            found = problems(role, KeyValueMachine(), quota_bytes=quota)
            self.assertEqual([(each.kind, each.severity) for each in found], expected)

    def test_lease_limit_warning_names_the_client_with_the_most_leases(self) -> None:
        self.patch(_reports, "MAX_LEASES", 5)
        replica = Replica()
        for lease, name in enumerate(("mail", "shop", "shop", "shop", "shop"), 1):
            replica.apply(AsClient(name, Grant(60, lease)))
        replica.reload()
        replica.apply(KeepAlive(2))
        self.assertEqual([each.kind for each in problems("follower", replica.machine)], ["leases_near"])
        [found] = problems("leader", replica.machine)
        self.assertEqual((found.kind, found.severity), ("leases_reached", "error"))
        replica.apply(Revoke(2))
        [found] = problems("leader", replica.machine)
        self.assertEqual(found.text, "has 4 of 5 possible leases; the client shop has the most, 3")
        replica.apply(Revoke(3))
        self.assertEqual(problems("leader", replica.machine), [])


class WatchLimitTests(EtcdCase):
    connections = 16

    def texts(self) -> dict[str, str]:
        return {each.kind: each.text for each in problems_at(self.hosts[self.node.node_id], "follower")}

    def test_watch_limit_warning_names_the_client_with_the_most_watches(self) -> None:
        for _ in range(7):
            self.watch("a")
        self.assertEqual(self.texts(), {})
        self.sites[self.node.node_id].admission.enter(RequestKind.WATCH, "shop")
        text = "serves 8 of 9 possible watches; the client 192.0.2.1 has the most, 7"
        self.assertEqual(self.texts(), {"many_watches": text})
