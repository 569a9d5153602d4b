"""The processes of the services' scenario: three nodes, two agents and their services, with a network between them."""

from __future__ import annotations

import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

from tests.kits.examples import example
from tests.kits.real_nodes.deployment import request, wait_for

from ._named_processes import NODES, NamedProcesses
from ._partitions import Network

services = example("services")

AGENTS = ("agent-1", "agent-2")
_NODE = "from services import application, zc; zc.run_from_environment(application)"
_AGENT = """
import asyncio, sys, services
from zlayer_consensus.errors import WrongCluster
try:
    asyncio.run(services.main(float(sys.argv[1])))
except* WrongCluster:
    print("WrongCluster")
"""


class Processes(NamedProcesses):
    """Members and agents reach each other only through :attr:`network`. The scenario's own client is never cut off."""

    def __init__(self, directory: Path, cleanup: ExitStack, overrun: float) -> None:
        super().__init__(directory, cleanup, services.application)
        self._overrun = overrun
        self.network = Network(self.by_name, cleanup)
        for name, node_id in NODES.items():
            peer = self.network.relay(name, self.deployment.peer_ports[node_id - 1])
            client = self.network.relay(name, self.deployment.client_ports[node_id - 1])
            self.addresses[node_id] = peer, client

    def start(self, name: str) -> None:
        if name in AGENTS:
            variables = {"WORKER": name, "ZCONSENSUS_ENDPOINTS": ",".join(each for _, each in self.addresses.values())}
            process = self.deployment.run(
                "-c", _AGENT, self._overrun, stdout=subprocess.PIPE, process_group=0, **variables
            )
        else:
            process = self.deployment.run("-c", _NODE, process_group=0, **self._settings(NODES[name]))
        self.by_name[name] = process

    def _settings(self, node_id: int) -> dict[str, str]:
        members = [
            f'{{id = {n}, peer = "{peer}", client = "{client}"}}' for n, (peer, client) in self.addresses.items()
        ]
        return {
            **self.deployment.settings(node_id),
            "ZCONSENSUS_CLUSTER__MEMBERS": f"[{', '.join(members)}]",
            # The secret of the user is not shown to a relay.
            "ZCONSENSUS_LISTEN__ALLOW_ANONYMOUS": "true",
            "ZCONSENSUS_TLS__PEER__INSECURE": "true",
        }

    def kill(self, *names: str) -> None:
        for name in names:
            self.by_name[name].kill()
        for name in names:
            self.by_name[name].wait()

    def status(self, name: str) -> dict[str, object]:
        return request(self.deployment.client_ports[NODES[name] - 1], path="/v1/status")[1]

    def leader(self) -> str:
        leaders: list[str] = []

        def has_one_leader() -> bool:
            leaders[:] = [name for name in NODES if self.status(name)["role"] == "leader"]
            return len(leaders) == 1

        wait_for(has_one_leader)
        return leaders[0]

    def deploy(self, service: str) -> None:
        self.client.propose(services.Deploy(service, (sys.executable, "-S", "_slow_job.py", service)))

    def hosts(self, service: str) -> list[str]:
        """Return the agent of each copy of a service that still has a process."""
        starts = self.starts(service)
        return [
            each.worker for each in starts if any(Path(f"/proc/{pid}").exists() for pid in (each.first, each.child))
        ]
