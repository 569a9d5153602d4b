"""``make demo``: runs a class and then the key-value store on real processes, kills leaders, and checks the data.

The exit code is 0 if every check succeeded. Otherwise it is 14, after a line with the reason, and the nodes'
directories are kept.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import sysconfig
import time
from collections.abc import Callable, Generator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import islice, pairwise
from pathlib import Path
from typing import TypeVar

import click

from ...blocking import KeyValueClient
from ...errors import ExitCode
from ...raft import ConsensusConfig
from ._class import APPLICATION, show_class
from ._local_cluster import (
    TIMEOUT,
    ClusterFailed,
    Node,
    child_environment,
    free_ports,
    last_log_line,
    leader_of,
    run_with_cluster,
    stop_processes,
    wait_for,
)

_T = TypeVar("_T")
_THREADS = 8


def _standard_library() -> list[Path]:
    """Return the ``.py`` files of the standard library that fit into a proposal, without installed packages."""
    limit = ConsensusConfig().max_proposal_bytes - 4096  # leaves room for the key and the encoding
    found = []
    for directory, names, files in os.walk(sysconfig.get_path("stdlib")):
        names[:] = [name for name in names if name not in ("site-packages", "dist-packages")]
        found += [Path(directory, name) for name in files if name.endswith(".py")]
    return sorted(path for path in found if not path.is_symlink() and path.stat().st_size <= limit)


def _for_each(call: Callable[[Path], _T], files: list[Path], label: str) -> Generator[_T, None, None]:
    """Call a function with each file, in several threads and with a progress bar, and yield the results."""
    with ThreadPoolExecutor(_THREADS) as pool:
        try:
            with click.progressbar(pool.map(call, files), len(files), label=f"  {label}", show_pos=True) as results:
                yield from results
        finally:
            pool.shutdown(cancel_futures=True)


def _store(nodes: list[Node], files: list[Path]) -> None:
    """Store the files, and kill the leader halfway through."""
    size = sum(path.stat().st_size for path in files)
    print(f"Storing {len(files)} files of the standard library, {size / 1e6:.1f} MB, and killing the leader halfway")
    with KeyValueClient([node.client_address for node in nodes], timeout=TIMEOUT) as client:

        def put(path: Path) -> float:
            client.put(bytes(path), path.read_bytes())
            return time.monotonic()

        with closing(_for_each(put, files, "storing")) as moments:
            acknowledged = list(islice(moments, len(files) // 2))
            killed = leader_of(nodes)
            killed.process.kill()
            killed.process.wait()
            acknowledged += moments
    pause = max(later - earlier for earlier, later in pairwise(sorted(acknowledged)))
    print(f"  killed node {killed.id} with SIGKILL; the longest pause of the writes was {pause:.2f} s")
    killed.start()
    print(f"  node {leader_of(nodes).id} leads, and node {killed.id} is back, with its old data")


def _run(*arguments: str) -> None:
    """Show a command of ``zconsensus``, and run it."""
    print("  $ zconsensus", *arguments, flush=True)
    command = [sys.executable, "-m", "zlayer_consensus.cli", *arguments]
    subprocess.run(command, env=child_environment(), check=True, timeout=TIMEOUT)


def _administer(node: Node, *arguments: str) -> None:
    _run(*arguments, "--endpoints", node.client_address)


def _replace_follower(directory: str, nodes: list[Node]) -> None:
    """Add a fourth node, and remove one of the others."""
    print("Adding a fourth node as learner, and promoting it")
    leader = leader_of(nodes)
    new, removed = Node(directory, 4, *free_ports(2)), next(node for node in nodes if node is not leader)
    new.configure(f"join = {json.dumps([node.peer_address for node in nodes])}")
    new.start()
    nodes.append(new)
    _administer(leader, "member", "add", str(new.id), new.peer_address, "--role", "learner")
    _administer(leader, "member", "promote", str(new.id))
    print(f"Removing node {removed.id}")
    _administer(leader, "member", "remove", str(removed.id), "--yes")
    if removed.process.wait(TIMEOUT) != ExitCode.REMOVED:
        raise ClusterFailed(f"node {removed.id} did not end with exit code 8: {last_log_line(removed.log)}")
    nodes.remove(removed)
    print(f"  it ended by itself: {last_log_line(removed.log).partition('] ')[2]}")


def _read_back(node: Node, files: list[Path]) -> None:
    """Check that a node has every file, and that no write was applied twice."""
    with KeyValueClient([node.client_address], discover=False, timeout=TIMEOUT) as client:

        def is_intact(path: Path) -> bool:
            found = client.get(bytes(path))
            return found is not None and found.value == path.read_bytes() and found.version == 1

        intact = list(_for_each(is_intact, files, f"node {node.id}"))
    if not all(intact):
        raise ClusterFailed(f"at node {node.id}, {files[intact.index(False)]} is missing, differs or was written twice")


def _compare_digests(nodes: list[Node]) -> None:
    """Compare the digests of the nodes' states at the same index."""

    def at_same_index() -> set[str] | None:
        statuses = [node.status() for node in nodes]
        is_comparable = all(statuses) and len({status["last_applied"] for status in statuses}) == 1
        return {status["application_status"]["store"]["digest"] for status in statuses} if is_comparable else None

    digests = wait_for("the nodes to reach the same index", at_same_index)
    if len(digests) != 1:
        raise ClusterFailed(f"the nodes' contents differ: {digests}")
    print(f"All nodes have the same digest: {digests.pop()}")


def _show_store(directory: str, nodes: list[Node]) -> None:
    files = _standard_library()
    _store(nodes, files)
    _replace_follower(directory, nodes)
    print("Reading every key back, linearizably, from each node")
    for node in nodes:
        _read_back(node, files)
    print("  every file is there, is what was stored, and was written once")
    _compare_digests(nodes)
    print(f"Stopping the nodes, and inspecting the files of node {nodes[0].id}")
    stop_processes([node.process for node in nodes])
    _run("log", "dump", "--last", "2", str(nodes[0].data))
    _run("log", "verify", str(nodes[0].data))
    print("Nothing was lost.", flush=True)


if __name__ == "__main__":
    print("Each twistd runs a ConsensusNode, with stores in files, and Raft calls through treq and Klein.")
    print("\nPart 1: a replicated class")
    if code := run_with_cluster(show_class, APPLICATION):
        sys.exit(code)
    print("\nPart 2: a state machine, the key-value store")
    sys.exit(run_with_cluster(_show_store))
