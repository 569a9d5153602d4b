"""Measures the start of a node whose database has checkpoints, at different sizes."""

from __future__ import annotations

import shutil
import signal
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import median
from typing import Final

from tests.kits.applications import kept_journals
from tests.kits.applications.journals import Write
from tests.kits.real_nodes.clusters import ZLayer, request_json, wait_for
from zlayer_consensus import blocking

from ._large_states import TIMEOUT
from ._measure import Row

__all__ = ["measure_database"]

_ROW_BYTES: Final = 20_000
_RESUMED: Final = "resumes from its checkpoint"


def measure_database(directory: str, rounds: int, megabytes: Sequence[int]) -> Iterator[Row]:
    """Yield a row for each size. The nodes run one after another."""
    for size in megabytes:
        with ZLayer(f"{directory}/{size}", 1, application=f"{kept_journals.__name__}:application") as nodes:
            nodes.wait_ready()
            _write(nodes, size * 1_000_000 // _ROW_BYTES)
            snapshot_seconds = _snapshot(nodes)
            yield {
                "size_mb": nodes.status(0)["snapshot_bytes"] / 1e6,
                "snapshot_s": snapshot_seconds,
                "killed_s": median(_resume(nodes, signal.SIGKILL) for _ in range(rounds)),
                "stopped_s": median(_resume(nodes, signal.SIGTERM) for _ in range(rounds)),
                "rebuild_s": _rebuild(nodes),
            }
        shutil.rmtree(f"{directory}/{size}")


def _write(nodes: ZLayer, rows: int) -> None:
    address = nodes.processes.nodes[1].client_address
    with blocking.ApplicationClient(kept_journals.application, [address], timeout=TIMEOUT) as client:
        for number in range(rows):
            client.propose(Write(str(number), grow=_ROW_BYTES))


def _snapshot(nodes: ZLayer) -> float:
    """Return the seconds of a snapshot. One that is under way has to end first."""
    for _ in range(2):
        _write(nodes, 1)
        started = time.monotonic()
        if not request_json(nodes.address(0), "/v1/snapshot", {}, TIMEOUT):
            raise ConnectionError("the node took no snapshot")
    return time.monotonic() - started


def _resume(nodes: ZLayer, how: int) -> float:
    """End the node with commands before and after its last checkpoint; return the seconds of its next start."""
    log = Path(nodes.processes.nodes[1].log_path)
    resumed = log.read_text(encoding="utf-8").count(_RESUMED)
    _write(nodes, 10)
    time.sleep(2)
    _write(nodes, 10)

    _end(nodes, how)
    seconds = _start(nodes)
    wait_for(lambda: log.read_text(encoding="utf-8").count(_RESUMED) > resumed)
    return seconds


def _rebuild(nodes: ZLayer) -> float:
    _end(nodes, signal.SIGKILL)
    shutil.rmtree(Path(nodes.processes.nodes[1].directory, "data", "work"))
    return _start(nodes)


def _end(nodes: ZLayer, how: int) -> None:
    nodes.processes.kill(1, how)
    wait_for(lambda: not nodes.processes.nodes[1].running, TIMEOUT)


def _start(nodes: ZLayer) -> float:
    started = time.monotonic()
    nodes.restart(0)
    nodes.wait_ready()
    return time.monotonic() - started
