"""Calls of a class through real HAProxy and nginx."""

from __future__ import annotations

import json
import time
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from treq.client import HTTPClient
from twisted.internet import reactor as _reactor
from twisted.internet.defer import DeferredList
from twisted.internet.ssl import Certificate
from twisted.internet.task import deferLater
from twisted.web.client import Agent, BrowserLikePolicyForHTTPS
from twisted.web.http_headers import Headers
from twisted.web.resource import Resource
from twisted.web.server import NOT_DONE_YET

import zlayer_consensus as zc
from tests.kits.real_nodes.processes import WAIT_TIMEOUT
from tests.kits.real_nodes.proxied import TOKEN, ProxiedTestCase
from zlayer_consensus.client import ApplicationClient
from zlayer_consensus.contrib import replicated
from zlayer_consensus.tls import ClientTls

reactor: Any = _reactor


@dataclass
class Counter(replicated.Replicated):
    value: int = 0

    @replicated.command
    def add(self) -> None:
        self.value += 1

    @replicated.query
    def plus(self, number: int) -> int:
        return self.value + number

    @replicated.command
    def add_slowly(self) -> None:
        time.sleep(0.05)
        self.value += 1


@dataclass
class Later(Counter, name="Counter"):
    note: str = ""


@dataclass
class Migrated(Later, name="Counter"):
    migrations = {"thousands": lambda data: data.update(value=1000 * data["value"])}


class Burst(Resource):
    """POST makes a call for each of a list of timeouts, all at once, and responds with their outcomes."""

    isLeaf = True

    def __init__(self, node: Any) -> None:
        super().__init__()
        self._node = node

    def render_POST(self, request: Any) -> int:
        def respond(outcomes: list[Any]) -> None:
            request.write(json.dumps(["ok" if is_ok else each.type.__name__ for is_ok, each in outcomes]).encode())
            request.finish()

        calls = [self._node.propose(Counter.add_slowly(), timeout=each) for each in json.load(request.content)]
        _ = DeferredList(calls, consumeErrors=True).addCallback(respond)
        return NOT_DONE_YET


application = zc.Application(Counter, resource=Burst)


@pytest.mark.slow
class ProxyTests(ProxiedTestCase):
    async def test_live_queries_get_their_results_through_proxies(self) -> None:
        self.start_nodes(f"{__name__}:Counter")
        for client in self.clients(partial(ApplicationClient, reactor, Counter)).values():
            first = await client.query(Counter.plus(0))
            watches = [client.watch(Counter.plus(number), timeout=WAIT_TIMEOUT) for number in range(3)]
            for value in range(first, first + 3):
                self.assertEqual([await anext(each) for each in watches], [value, value + 1, value + 2])
                await client.propose(Counter.add())

    async def pinned_client(self) -> tuple[ApplicationClient[Counter], str, int]:
        """Return a client that nginx passes to a follower, the address of nginx, and the id of the leader."""
        self.start_nodes(f"{__name__}:application")
        tls, addresses = ClientTls(str(self.files / "authority.pem")), self.cluster.nodes.values()
        direct = ApplicationClient(reactor, Counter, [each.client_address for each in addresses], tls=tls, token=TOKEN)
        self.addCleanup(direct.close)
        await direct.propose(Counter.add(), timeout=WAIT_TIMEOUT)
        leader = await direct.wait_for_leader(timeout=WAIT_TIMEOUT)
        address = self.start_nginx(only=leader % 3 + 1)
        client = ApplicationClient(
            reactor, Counter, [address], discover=False, tls=tls, token=TOKEN, timeout=WAIT_TIMEOUT
        )
        self.addCleanup(client.close)
        self.assertEqual(await client.query(Counter.plus(0), timeout=WAIT_TIMEOUT), 1)
        return client, address, leader

    async def test_client_that_is_pinned_to_a_member_gets_live_results_while_other_releases_lead(self) -> None:
        client, _, leader = await self.pinned_client()
        watch, config = (
            client.watch(Counter.plus(0), timeout=WAIT_TIMEOUT),
            Path(self.cluster.nodes[leader].directory, "node.toml"),
        )
        self.assertEqual(await anext(watch), 1)
        text = config.read_text()
        for number, (release, value) in enumerate((("Later", 2), ("Migrated", 2001)), 2):
            self.cluster.kill(leader)
            config.write_text(text.replace(":application", f":{release}"))
            self.cluster.restart(leader)
            while (own := (await client.status()).release) is None or own.leading < number:
                await deferLater(reactor, 0.1)
            await client.propose(Counter.add(), timeout=WAIT_TIMEOUT)
            self.assertEqual(await client.wait_until(Counter.plus(0), timeout=WAIT_TIMEOUT / 3), value)
            while await anext(watch) != value:
                pass

    async def test_commands_at_a_follower_are_refused_without_an_effect_if_their_timeouts_alternate_in_a_flood(
        self,
    ) -> None:
        client, address, _ = await self.pinned_client()
        trust = Certificate.loadPEM((self.files / "authority.pem").read_bytes())
        http = HTTPClient(Agent(reactor, BrowserLikePolicyForHTTPS(trust)))
        headers = Headers({"Authorization": [f"Bearer {TOKEN}"], "Content-Type": ["application/json"]})
        # The first calls take 10 s, so no hurried one can run in time. It is refused after a quarter of its timeout,
        # which leaves enough time for a stall.
        patient, hurried = 2 * WAIT_TIMEOUT, 8
        timeouts = [patient] * 200 + [hurried, patient] * 25
        response = await http.post(f"https://{address}/app", data=json.dumps(timeouts).encode(), headers=headers)
        self.assertEqual(await response.json(), ["ok"] * 200 + ["Overloaded", "ok"] * 25)
        self.assertEqual(await client.query(Counter.plus(-1)), 225)
