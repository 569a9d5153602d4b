"""The configurations of docs/howto/proxies.rst, in real HAProxy and nginx, in front of real nodes with TLS."""

from __future__ import annotations

import json
import os
import subprocess
import time
from collections import Counter as Tally
from collections.abc import AsyncIterator, Callable, Iterator
from dataclasses import dataclass
from functools import partial
from io import BytesIO
from pathlib import Path
from typing import Any

import pytest
from treq.client import HTTPClient
from twisted.internet import reactor as _reactor
from twisted.internet.defer import Deferred, DeferredList, gatherResults
from twisted.internet.ssl import Certificate
from twisted.internet.task import deferLater
from twisted.web.client import Agent, BrowserLikePolicyForHTTPS
from twisted.web.http_headers import Headers
from twisted.web.resource import Resource
from twisted.web.server import NOT_DONE_YET
from zope.interface import implementer

import zlayer_consensus as zc
from tests import DOCS
from tests.kits.network.proxies import HAPROXY, NGINX, NGINX_MAIN
from tests.kits.real_nodes.processes import WAIT_TIMEOUT, ProcessesTestCase
from tests.kits.system import free_ports
from zlayer_consensus.client import ApplicationClient, ClusterClient
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.kv import KeyValueClient
from zlayer_consensus.storage import BackupFile
from zlayer_consensus.tls import ClientTls

reactor: Any = _reactor

TOKEN = "a-token-for-the-proxies"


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
    """POST makes 60 calls at once, whose timeouts alternate, and responds with their outcomes."""

    isLeaf = True

    def __init__(self, node: Any) -> None:
        super().__init__()
        self._node = node

    def render_POST(self, request: Any) -> int:
        def respond(outcomes: list[Any]) -> None:
            request.write(json.dumps(["ok" if is_ok else each.type.__name__ for is_ok, each in outcomes]).encode())
            request.finish()

        calls = [self._node.propose(Counter.add_slowly(), timeout=each) for each in [2, 60] * 30]
        _ = DeferredList(calls, consumeErrors=True).addCallback(respond)
        return NOT_DONE_YET


application = zc.Application(Counter, resource=Burst)


@implementer(zc.IStateMachine)
class SlowSnapshots:
    """Its snapshot takes longer than the proxies of one test wait for a silent node."""

    def apply(self, command: Any, context: zc.ApplyContext) -> None:
        pass

    def snapshot(self, version: int) -> Iterator[Any]:
        for _ in range(12):
            yield deferLater(reactor, 0.5)
            yield bytes(100_000)

    async def restore(self, chunks: AsyncIterator[bytes]) -> None:
        _ = [each async for each in chunks]


slow_snapshots = zc.Application(SlowSnapshots)


@pytest.mark.slow
class ProxyTests(ProcessesTestCase):
    if not HAPROXY or not NGINX:
        skip = "needs HAProxy and nginx; Debian has them: apt-get install haproxy nginx-light"

    read_timeout = "310s"

    def start_nodes(self, application: str = "kv") -> None:
        self.cluster = self.new_cluster(token=TOKEN, application=application)
        self.cluster.prepare(3)
        self.directory, certificates = Path(self.cluster.directory), Path(self.cluster.certificates)
        self.files = certificates / "node-1"
        for node_id, node in self.cluster.nodes.items():
            files = (f'{kind} = "{certificates}/node-{node_id}/{kind}.pem"\n' for kind in ("certificate", "key"))
            with open(Path(node.directory, "node.toml"), "a", encoding="utf-8") as file:
                file.write("[tls.client]\n" + "".join(files))
            self.cluster.restart(node_id)

    def start_proxy(self, name: str, *command: object, only: int = 0) -> str:
        """Start a proxy with the file of the documentation, for all nodes or only one; return its address."""
        address = f"127.0.0.1:{free_ports(1)[0]}"
        text = (DOCS / "deploy" / name).read_text().replace("10.0.0.9:8001", address).replace("310s", self.read_timeout)
        for node_id in self.cluster.nodes:
            text = text.replace(f"10.0.0.{node_id}:8001", self.cluster.nodes[only or node_id].client_address)
        for folder in ("/etc/nginx/zconsensus", "/etc/zconsensus"):
            text = text.replace(folder, str(self.files))
        (self.directory / name).write_text(text)
        process = subprocess.Popen([str(each) for each in command], cwd=self.directory)
        self.addCleanup(process.wait)
        self.addCleanup(process.kill)
        return address

    def start_nginx(self, only: int = 0) -> str:
        (self.directory / "main.conf").write_text(NGINX_MAIN)
        return self.start_proxy("nginx.conf", NGINX, "-p", self.directory, "-c", "main.conf", "-e", "stderr", only=only)

    def clients(self, make: Callable[..., Any]) -> dict[bytes, Any]:
        """Start both proxies, and return for each a client that knows nothing else."""
        addresses = {
            b"haproxy": self.start_proxy("haproxy.cfg", HAPROXY, "-db", "-f", "haproxy.cfg"),
            b"nginx": self.start_nginx(),
        }
        tls, clients = ClientTls(str(self.files / "authority.pem")), {}
        for name, address in addresses.items():
            clients[name] = make([address], discover=False, tls=tls, token=TOKEN, timeout=WAIT_TIMEOUT)
            self.addCleanup(clients[name].close)
        return clients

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
        client = ApplicationClient(reactor, Counter, [address], discover=False, tls=tls, token=TOKEN)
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
            self.assertEqual(await client.wait_until(Counter.plus(0), timeout=10), value)
            while await anext(watch) != value:
                pass

    async def test_commands_at_a_follower_have_definite_outcomes_if_their_timeouts_alternate_in_a_flood(self) -> None:
        client, address, _ = await self.pinned_client()
        trust = Certificate.loadPEM((self.files / "authority.pem").read_bytes())
        http = HTTPClient(Agent(reactor, BrowserLikePolicyForHTTPS(trust)))
        headers = Headers({"Authorization": [f"Bearer {TOKEN}"], "Content-Type": ["application/json"]})
        bursts: list[Deferred[Any]] = []
        for _ in range(3):
            bursts.append(
                http.post(f"https://{address}/app", data=b"{}", headers=headers).addCallback(
                    lambda response: response.json()
                )
            )
            await deferLater(reactor, 1)
        outcomes = Tally(each for burst in await gatherResults(bursts) for each in burst)
        unknown = outcomes["OutcomeUnknown"]
        self.assertLessEqual(unknown, 3, outcomes)  # on a busy machine, a command can start just before its timeout
        self.assertGreater(outcomes["Overloaded"], 20, outcomes)
        self.assertIn(await client.query(Counter.plus(-1)) - outcomes["ok"], range(unknown + 1))

    async def test_backup_whose_snapshot_outlasts_the_timeout_of_a_proxy_arrives_whole(self) -> None:
        self.start_nodes(f"{__name__}:slow_snapshots")
        self.read_timeout = "4s"
        clients = list(self.clients(partial(ClusterClient, reactor)).values())
        await clients[0].wait_for_leader()
        for client in clients:
            await client.check_writes()  # so that the backup needs a new snapshot
            chunks: list[bytes] = []
            await client.backup(chunks.append)
            BackupFile(BytesIO(b"".join(chunks))).verify()

    async def test_writes_scans_and_backups_succeed_through_proxies_and_writes_survive_leader_failure(self) -> None:
        self.start_nodes()
        clients = self.clients(partial(KeyValueClient, reactor))
        large = os.urandom(1_000_000)
        for name, client in clients.items():
            keys = [name + each for each in (b"//a", b"/./b", b"/c%2F?", b"/\xff")]
            for key in keys:
                await client.put(key, large)
            self.assertEqual(
                [(each.key, each.value == large) async for each in client.scan(name)],
                [(each, True) for each in sorted(keys)],
            )
            chunks: list[bytes] = []
            await client.backup(chunks.append)
            self.assertGreater(sum(map(len, chunks)), 4 * len(large))
        while (leader := (await clients[b"nginx"].status()).leader_id) is None:
            await deferLater(reactor, 0.1)
        for version in range(1, 11):
            if version == 5:
                self.cluster.kill(leader)
            for name, client in clients.items():
                self.assertEqual((await client.put(name, b"")).version, version)
