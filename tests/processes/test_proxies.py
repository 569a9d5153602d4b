"""The configurations of docs/howto/proxies.rst, in real HAProxy and nginx, in front of real nodes with TLS."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from twisted.internet import reactor as _reactor
from twisted.internet.task import deferLater

import zlayer_consensus as zc
from tests import DOCS
from tests.kits.network.proxies import HAPROXY, NGINX, NGINX_MAIN
from tests.kits.real_nodes.processes import WAIT_TIMEOUT, ProcessesTestCase
from tests.kits.system import free_ports
from zlayer_consensus.client import ApplicationClient
from zlayer_consensus.kv import KeyValueClient
from zlayer_consensus.tls import ClientTls

reactor: Any = _reactor

TOKEN = "a-token-for-the-proxies"


@dataclass
class Counter(zc.Replicated):
    value: int = 0

    @zc.command
    def add(self) -> None:
        self.value += 1

    @zc.query
    def plus(self, number: int) -> int:
        return self.value + number


@pytest.mark.slow
class ProxyTests(ProcessesTestCase):
    if not HAPROXY or not NGINX:
        skip = "needs HAProxy and nginx; Debian has them: apt-get install haproxy nginx-light"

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

    def start_proxy(self, name: str, *command: object) -> str:
        """Start a proxy with the file of the documentation, and return its address."""
        address = f"127.0.0.1:{free_ports(1)[0]}"
        text = (DOCS / "deploy" / name).read_text().replace("10.0.0.9:8001", address)
        for node_id, node in self.cluster.nodes.items():
            text = text.replace(f"10.0.0.{node_id}:8001", node.client_address)
        for folder in ("/etc/nginx/zconsensus", "/etc/zconsensus"):
            text = text.replace(folder, str(self.files))
        (self.directory / name).write_text(text)
        process = subprocess.Popen([str(each) for each in command], cwd=self.directory)
        self.addCleanup(process.wait)
        self.addCleanup(process.kill)
        return address

    def clients(self, make: Callable[..., Any]) -> dict[bytes, Any]:
        """Start both proxies, and return for each a client that knows nothing else."""
        (self.directory / "main.conf").write_text(NGINX_MAIN)
        addresses = {
            b"haproxy": self.start_proxy("haproxy.cfg", HAPROXY, "-db", "-f", "haproxy.cfg"),
            b"nginx": self.start_proxy("nginx.conf", NGINX, "-p", self.directory, "-c", "main.conf", "-e", "stderr"),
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
