"""Measures a rolling deploy of a state machine with many objects."""

from __future__ import annotations

import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from tests import ROOT
from tests.kits.applications import large_states
from tests.kits.real_nodes.clusters import Checkout, wait_for
from tests.kits.system import child_environment

from ._large_states import TIMEOUT, fill, write_during
from ._measure import OURS, Row

__all__ = ["deploy", "filled_nodes", "measure_deploy"]

_OLD = "mutable"
_NEW = "mutable_2"


def measure_deploy(directory: str, objects: int, against: str | None) -> Iterator[Row]:
    """Yield a row for each checkout. The clusters run one after another."""
    for number, source in enumerate([str(ROOT), *([against] if against else [])]):
        with filled_nodes(f"{directory}/{number}", source, objects) as nodes:
            name = f"version {nodes.status(0)['version']}" if number else OURS
            steps, writes = write_during(partial(deploy, nodes), nodes, _OLD, objects)
            yield {"objects": objects, "cluster": name, **steps, **writes}


@contextmanager
def filled_nodes(directory: str, source: str, objects: int) -> Iterator[Checkout]:
    """Run three nodes of a checkout, whose state has this many mutable dataclasses."""
    with Checkout(directory, source, f"{large_states.__name__}:{_OLD}") as nodes:
        nodes.wait_ready()
        fill(nodes, _OLD, objects)
        yield nodes


def deploy(nodes: Checkout) -> Row:
    """Give each member the next version of the application, as the manual says; return the longest of each step."""
    members = [_replace(nodes, node) for node in range(nodes.nodes)]
    wait_for(lambda: all(nodes.status(node).get("applied_version") == 2 for node in range(nodes.nodes)), TIMEOUT)
    return {step: max(each[step] for each in members) for step in members[0]}


def _replace(nodes: Checkout, node: int) -> Row:
    """Replace one member; return the seconds of each step."""
    member = nodes.processes.nodes[node + 1]
    began = time.monotonic()
    nodes.processes.kill(member.node_id, signal.SIGTERM)
    wait_for(lambda: not member.running, TIMEOUT)
    stopped = time.monotonic()

    config = Path(member.directory, "node.toml")
    config.write_text(config.read_text(encoding="utf-8").replace(f":{_OLD}", f":{_NEW}"), encoding="utf-8")
    nodes.restart(node)
    nodes.wait_ready()
    started = time.monotonic()

    _wait_until_healthy(nodes)
    return {"stop_s": stopped - began, "start_s": started - stopped, "wait_s": time.monotonic() - started}


def _wait_until_healthy(nodes: Checkout) -> None:
    addresses = ",".join(node.client_address for node in nodes.processes.nodes.values())
    command = [sys.executable, "-m", "zlayer_consensus.cli", "status", "--wait"]
    environment = child_environment() | {"ZCONSENSUS_ENDPOINTS": addresses}
    done = subprocess.run(command, cwd=nodes.modules, env=environment, capture_output=True, text=True, check=False)
    if done.returncode:
        raise RuntimeError(f"status --wait has exited with {done.returncode}: {done.stdout}{done.stderr}")
