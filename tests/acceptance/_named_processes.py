"""What the scenarios of the scheduler and of the services share: three nodes and their workers, by name."""

from __future__ import annotations

import signal
import subprocess
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from tests.kits.real_nodes.deployment import TIMEOUT, Deployment
from zlayer_consensus import blocking

from . import _slow_job

NODES = {"node-1": 1, "node-2": 2, "node-3": 3}


class NamedProcesses:
    """Ends processes, and restores the cluster. A subclass starts them, each as the leader of a process group."""

    def __init__(self, directory: Path, cleanup: ExitStack, application: Any) -> None:
        self.directory = directory
        self._cleanup = cleanup
        self._application = application
        self.deployment = Deployment(directory, cleanup)
        self.add_program("_slow_job.py")
        self.addresses = {
            node_id: (f"127.0.0.1:{peer}", f"127.0.0.1:{client}")
            for node_id, peer, client in zip(
                NODES.values(), self.deployment.peer_ports, self.deployment.client_ports, strict=True
            )
        }
        """Where peers and clients reach each member."""
        self.by_name: dict[str, subprocess.Popen[str]] = {}
        self.client = self.connect()

    def add_program(self, name: str) -> None:
        self.deployment.add_program(name, Path(__file__).with_name(name).read_text(encoding="utf-8"))

    def connect(self) -> Any:
        addresses = [f"127.0.0.1:{port}" for port in self.deployment.client_ports]
        client = blocking.ApplicationClient(self._application, addresses, discover=False, timeout=TIMEOUT)
        return self._cleanup.enter_context(client)

    def start(self, name: str) -> None:
        raise NotImplementedError

    def stop(self, *names: str) -> None:
        for name in names:
            self.by_name[name].send_signal(signal.SIGTERM)
        for name in names:
            assert self.by_name[name].wait(TIMEOUT) == 0, name

    def assert_none_has_ended(self) -> None:
        ended = [name for name, process in self.by_name.items() if process.poll() is not None]
        assert not ended, f"these have ended: {ended}"

    def command(self, *arguments: str) -> None:
        process = self.deployment.run("-m", "zlayer_consensus.cli", *arguments, stdout=subprocess.DEVNULL)
        assert process.wait(TIMEOUT) == 0, arguments

    def prepare_restore(self, backup: str, application: str) -> None:
        """Write the data directories of a new cluster, which has the addresses of the present one."""
        options = ["--out", "new", "--application", application, "--yes"]
        for node_id, (peer, client) in self.addresses.items():
            options += ["--member", f"{node_id}={peer},{client}"]
        self.command("restore", backup, *options)

    def start_restored_nodes(self) -> None:
        """Start the new cluster in place of the nodes, which have stopped."""
        for name, node_id in NODES.items():
            data = self.directory / f"data{node_id}"
            data.rename(self.directory / f"old{node_id}")
            (self.directory / "new" / f"node-{node_id}").rename(data)
            self.start(name)
        self.client = self.connect()

    def starts(self, job: str) -> list[_slow_job.Start]:
        return _slow_job.starts(self.directory / job)
