"""Nodes in processes of their own, so that the tests of the drivers can fork, and can run under gevent."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from tests import ROOT
from tests.kits.system import free_ports
from zlayer_consensus import blocking
from zlayer_consensus.tls import CertificateAuthority

_PROGRAM = """
import json, sys
from zlayer_consensus import InitialMember, blocking, kv
peer, client, directory, tables = json.loads(sys.argv[1])
with blocking.Node(1, [InitialMember(1, peer, client)], directory, kv.APPLICATION, **tables):
    print("ready", flush=True)
    sys.stdin.read()
"""


@contextmanager
def _node(directory: Path, **tables: Any) -> Iterator[str]:
    peer, client = (f"127.0.0.1:{port}" for port in free_ports(2))
    command = [sys.executable, "-c", _PROGRAM, json.dumps([peer, client, str(directory / "data"), tables])]
    with subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None and process.stdout.readline() == "ready\n"
            yield client
        finally:
            process.kill()


@pytest.fixture(scope="package")
def _plain_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with _node(tmp_path_factory.mktemp("plain")) as address:
        yield address


@pytest.fixture
def node(_plain_node: str) -> str:
    """The client address of a key-value store, which is empty."""
    with blocking.KeyValueClient([_plain_node], timeout=60) as client:
        client.delete_prefix("")
    return _plain_node


@pytest.fixture(scope="package")
def secure_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, Path]]:
    """The address of a store that needs client certificates, and the folder of its CA, with ``alice`` and ``bob``."""
    directory = tmp_path_factory.mktemp("secure")
    CertificateAuthority(str(directory)).issue({"server": ["127.0.0.1"]}, ["alice", "bob"])
    files = {kind: str(directory / "server" / f"{kind}.pem") for kind in ("certificate", "key", "authority")}
    clients = {"alice": {"certificate": "alice", "read": [""], "write": [""]}}
    with _node(directory, tls={"client": files}, clients=clients) as address:
        yield address, directory
