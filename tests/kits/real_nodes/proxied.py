"""Real nodes with TLS behind real HAProxy and nginx, with the configurations of docs/operate/networks.rst."""

from __future__ import annotations

import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any

from tests import DOCS
from tests.kits.network.proxies import HAPROXY, NGINX, NGINX_MAIN
from tests.kits.real_nodes.processes import WAIT_TIMEOUT, ProcessesTestCase
from tests.kits.system import free_ports
from zlayer_consensus.tls import ClientTls

TOKEN = "a-token-for-the-proxies"


class ProxiedTestCase(ProcessesTestCase):
    if not HAPROXY or not NGINX:
        skip = "needs HAProxy and nginx; Debian has them: apt-get install haproxy nginx-light"

    read_timeout = "310s"

    def start_nodes(self, application: str) -> None:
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
