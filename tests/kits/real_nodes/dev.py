"""Runs ``zconsensus dev`` on the application ``counter:Counter``, which has the command ``add``."""

from __future__ import annotations

import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from click.testing import CliRunner

from tests.kits.system import child_environment, free_ports, wait_for
from zlayer_consensus.cli import program

READY = "The cluster is ready"
WAITING = "Waiting until a file of the application is saved"


class Dev:
    """The command, in a directory that has the application."""

    def __init__(self, directory: Path, *more: str) -> None:
        self._directory, self._seen = directory, 0
        peer = free_ports(6)[0]
        self.ports = range(peer + 3, peer + 6)
        options = ["--data=kept", f"--peer-port={peer}", f"--client-port={peer + 3}", *more]
        with (directory / "output").open("wb") as file:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "zlayer_consensus.cli", "dev", "counter:Counter", *options],
                cwd=directory,
                env=child_environment() | {"TMPDIR": str(directory)},
                stdout=file,
                stderr=file,
            )

    def until(self, text: str) -> str:
        """Wait until the command prints a text; return its output since the last call."""

        def new_output() -> str:
            output = (self._directory / "output").read_text()[self._seen :]
            return "".join(output.partition(text)[:2]) if text in output else ""

        found = wait_for(text, new_output)
        self._seen += len(found)
        return found

    def add(self) -> int:
        found = CliRunner().invoke(program, ["propose", "add", f"--endpoints=127.0.0.1:{self.ports[0]}"])
        assert found.exit_code == 0, found.output
        return int(found.stdout)

    def has_nodes(self) -> bool:
        return any(map(listens, self.ports))


def listens(port: int) -> bool:
    with suppress(OSError), socket.create_connection(("127.0.0.1", port)):
        return True
    return False


@contextmanager
def running(directory: Path, *options: str) -> Iterator[Dev]:
    dev = Dev(directory, *options)
    try:
        yield dev
    finally:
        dev.process.terminate()
        dev.process.wait(60)
