"""Tests of the state machines with which the manual shows hooks, reactions, routes and web sites."""

from __future__ import annotations

import contextlib
import io
from ipaddress import IPv4Address

from twisted.trial.unittest import SynchronousTestCase

from tests.kits.examples import example
from tests.kits.web.access import HostTestCase
from zlayer_consensus import DomainError, FunctionStateMachine, declare_raft_types
from zlayer_consensus.testing import Cluster


class HooksExampleTests(SynchronousTestCase):
    def test_address_travels_from_a_client_to_apply(self) -> None:
        addresses = example("addresses")
        with Cluster(addresses.application) as cluster:
            cluster.client().propose(addresses.Block(IPv4Address("192.0.2.1")))
            self.assertEqual(cluster.read_state(lambda blocked: blocked), {"192.0.2.1"})

    def test_address_is_refused_without_the_hooks_and_in_a_state(self) -> None:
        addresses = example("addresses")
        self.assertRaises(TypeError, declare_raft_types, addresses.Block)
        self.assertRaises(TypeError, FunctionStateMachine, set(), addresses.apply, state_type=set[IPv4Address])


class ReactionsExampleTests(SynchronousTestCase):
    def test_only_the_leader_restocks_and_every_node_prints_each_change(self) -> None:
        stock = example("stock_v2")
        printed = self.enterContext(contextlib.redirect_stdout(io.StringIO()))
        cluster = self.enterContext(Cluster(example("stock_reactions").application))
        self.assertEqual(cluster.wait_until(stock.Count("apple")), 20)

        cluster.crash(cluster.wait_for_leader())
        self.assertRaises(DomainError, cluster.propose, stock.Add("apple", -21))
        cluster.propose(stock.Add("apple", -17))
        cluster.advance(5)
        self.assertEqual(cluster.query(stock.Count("apple")), 23)
        self.assertEqual(printed.getvalue().splitlines().count("apple in stock: 23"), 2)


class RoutesExampleTests(HostTestCase):
    def test_routes_change_and_read_the_stock_within_its_quota(self) -> None:
        self.start(example("stock_routes").shop, quota_bytes=100)
        self.assertEqual(self.json("PUT", "/v1/stock", body=b"apple"), {"count": 1})
        self.assertIn(b"quota", self.send("PUT", "/v1/stock", body=b"pear")[1])
        self.assertEqual(self.json("PUT", "/v1/stock", body=b"apple"), {"count": 2})

        self.assertEqual(self.json("GET", "/v1/apples"), {"count": 2})
        self.assertEqual(self.json("GET", "/v1/status")["application_status"], {"items": 1})
        self.assertIn(b"stock_items 1", self.send("GET", "/metrics")[1])


class SitesExampleTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.cluster = self.enterContext(Cluster(example("stock_v2").application))

    def test_flask_site_changes_and_reads_the_stock(self) -> None:
        site = example("flask_stock")
        self.patch(site, "client", self.cluster.client())
        browser = site.app.test_client()
        self.assertEqual(browser.post("/apple/3").json, {"count": 3})
        self.assertEqual(browser.post("/apple/-4").status_code, 409)
        self.assertEqual(browser.get("/apple").json, {"count": 3})

    def test_fastapi_site_changes_and_reads_the_stock(self) -> None:
        site = example("fastapi_stock")
        self.patch(site, "node", self.cluster.node())
        self.assertEqual(self.cluster.wait(site.add("apple", 3)), 3)
        self.assertEqual(self.cluster.wait(site.read("apple")), 3)
