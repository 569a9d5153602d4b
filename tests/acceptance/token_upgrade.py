"""Gives a token to members of 0.5.0 that have a mounted Raft resource, in the manual's two rounds, under load.

``python -m tests.acceptance.token_upgrade CHECKOUT_OF_0.5.0``
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from threading import Event

from tests import ROOT
from tests.kits.real_nodes.deployment import TIMEOUT, request, wait_for
from tests.kits.system import free_ports

NODE = """
import sys
from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.web.server import Site
from klein import Klein
import zlayer_consensus as zc

n, stage, ports = int(sys.argv[1]), sys.argv[2], sys.argv[3:]
token = {} if stage == "former" else {"token_file": "peers.token"}

def add(state, step):
    state["count"] += step
    return state["count"]

node = zc.ConsensusNode(
    node_id=n,
    peer_address=f"127.0.0.1:{ports[n - 1]}",
    config=zc.ConsensusConfig(hold_feature_levels=stage == "insecure"),
    log_store=zc.FileLogStore(f"data{n}", n, reactor=reactor),
    state_machine=zc.FileStateMachine(f"data{n}", {"count": 0}, add, reactor=reactor),
    network=zc.HttpNetwork(reactor, **token),
    clock=reactor,
)
raft = zc.raft_service_resource(node, **token, **({"insecure": True} if stage == "insecure" else {}))
app = Klein()
app.route("/ready", endpoint="ready")(lambda request: str(node.metrics().ready))
app.route("/add", endpoint="add")(lambda request: node.propose(1).addCallback(str))
app.route("/raft/", branch=True, endpoint="raft")(lambda request: raft)

async def start():
    await node.start()
    await node.bootstrap([zc.InitialMember(n, f"127.0.0.1:{port}") for n, port in enumerate(ports, 1)])

reactor.listenTCP(int(ports[n - 1]), Site(app.resource()), interface="127.0.0.1")
reactor.callWhenRunning(lambda: Deferred.fromCoroutine(start()))
reactor.addSystemEventTrigger("before", "shutdown", node.shutdown)
reactor.run()
"""


class Members:
    """Three processes, each of which runs one of the stages ``former``, ``insecure`` and ``closed``."""

    def __init__(self, directory: Path, former: Path, cleanup: ExitStack) -> None:
        self._directory, self._former, self._cleanup = directory, former, cleanup
        self.ports = free_ports(3)
        self.count = 0
        self._processes = {n: self._start(n, "former") for n in (1, 2, 3)}
        self._wait()

    def _start(self, n: int, stage: str) -> subprocess.Popen[bytes]:
        environment = {**os.environ, "PYTHONPATH": str(self._former if stage == "former" else ROOT)}
        command = [sys.executable, "-c", NODE, str(n), stage, *map(str, self.ports)]
        process = self._cleanup.enter_context(subprocess.Popen(command, cwd=self._directory, env=environment))
        self._cleanup.callback(process.kill)
        return process

    def _wait(self) -> None:
        wait_for(lambda: all(request(port, path="/ready")[1] == b"True" for port in self.ports))

    def _write(self, port: int, stop: Event) -> None:
        while not stop.is_set():
            self.count += 1
            response = request(port, path="/add")
            assert response == (200, b"%d" % self.count), f"write {self.count} got {response}"

    def restart(self, n: int, stage: str) -> None:
        """Restart a member, while another one takes writes, none of which may fail."""
        stop = Event()
        with ThreadPoolExecutor(1) as pool:
            writing = pool.submit(self._write, self.ports[n % 3], stop)
            try:
                self._processes[n].terminate()
                self._processes[n].wait(TIMEOUT)
                self._processes[n] = self._start(n, stage)
                self._wait()
            finally:
                stop.set()
            writing.result()
        visitor = request(self.ports[n - 1], "POST", "/raft/identify")[0]
        assert (visitor == 401) == (stage == "closed"), f"a visitor got {visitor}"
        print(f"node {n} is {stage}; {self.count} writes so far, each applied once", flush=True)


def main() -> None:
    """Upgrade, go back, upgrade again, and close the resource."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("former", type=Path, help="a checkout of version 0.5.0")
    former = parser.parse_args().former.resolve()
    with TemporaryDirectory() as directory, ExitStack() as cleanup:
        token = Path(directory, "peers.token")
        token.touch(0o600)
        token.write_text(os.urandom(16).hex())
        members = Members(Path(directory), former, cleanup)
        for stage in ("insecure", "former", "insecure", "closed"):
            for n in (1, 2, 3):
                members.restart(n, stage)


if __name__ == "__main__":
    main()
