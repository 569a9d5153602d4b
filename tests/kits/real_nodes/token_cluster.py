"""Real processes on loopback whose members authenticate each other with a token."""

from __future__ import annotations

import json
import os
import secrets
import shutil
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from tests import ROOT
from tests.kits.system import free_ports, wait_for
from zlayer_consensus import ConsensusError
from zlayer_consensus.blocking import ApplicationClient

from . import token_member

TIMEOUT = 60.0


class TokenCluster:
    """Members that run ``token_member.py``, and share one file with the token.

    :param size: the number of initial members. One more node has addresses, and can join.
    """

    def __init__(self, directory: Path, cleanup: ExitStack, size: int) -> None:
        self.directory = directory
        self._cleanup = cleanup
        self._size = size
        addresses = [f"127.0.0.1:{port}" for port in free_ports(2 * (size + 1))]
        self.peer_addresses = dict(enumerate(addresses[::2], 1))
        self._client_addresses = dict(enumerate(addresses[1::2], 1))
        self.processes: dict[int, subprocess.Popen[bytes]] = {}
        self.token = secrets.token_hex(32)
        self._write_tokens(self.token)
        shutil.copy(token_member.__file__, directory)

        initial = list(self._client_addresses.values())[:size]
        self.client = cleanup.enter_context(ApplicationClient(token_member.application, initial, timeout=TIMEOUT))

    def start(self, *node_ids: int, join: Sequence[str] = ()) -> None:
        for node_id in node_ids:
            listed = [node_id] if join else range(1, self._size + 1)
            members = [(each, self.peer_addresses[each], self._client_addresses[each]) for each in listed]
            settings = json.dumps([node_id, members, join])
            command = [sys.executable, "-c", "import token_member; token_member.main()", settings]
            environment = {**os.environ, "PYTHONPATH": str(ROOT)}
            with open(self.directory / f"{node_id}.log", "wb") as log:
                process = subprocess.Popen(command, cwd=self.directory, env=environment, stdout=log, stderr=log)
            self._cleanup.enter_context(process)
            self._cleanup.callback(process.kill)
            self.processes[node_id] = process

        for node_id in node_ids:
            wait_for(f"node {node_id} to respond", lambda node_id=node_id: self.status(node_id))

    def stop(self, *node_ids: int) -> None:
        for node_id in node_ids:
            self.processes[node_id].terminate()
        for node_id in node_ids:
            self.processes.pop(node_id).wait(TIMEOUT)

    def log(self, node_id: int) -> str:
        """Return a node's output since its last start."""
        return (self.directory / f"{node_id}.log").read_text("utf-8")

    def at(self, node_id: int):
        return self.client.at(self._client_addresses[node_id])

    def status(self, node_id: int):
        """Return a node's status, or None if it does not respond."""
        assert self.processes[node_id].poll() is None, self.log(node_id)
        with suppress(ConsensusError):
            return self.at(node_id).status(timeout=2)
        return None

    def wait_until_ready(self, *node_ids: int) -> None:
        def are_ready() -> bool:
            return all(status is not None and status.ready for status in map(self.status, node_ids))

        wait_for(f"the nodes {node_ids} to be ready", are_ready)

    def replace_token(self) -> None:
        """Replace the token in the steps of the manual."""
        old, new = self.token, secrets.token_hex(32)
        for lines in ([old, new], [new, old], [new]):
            self._write_tokens(*lines)
            time.sleep(2)
        self.token = new

    def _write_tokens(self, *tokens: str) -> None:
        draft = self.directory / "draft"
        draft.touch(0o600)
        draft.write_text("\n".join(tokens))
        draft.replace(self.directory / "peers.token")
