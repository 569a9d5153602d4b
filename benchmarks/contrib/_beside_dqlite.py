"""Measures what an asyncio program gets from a ``ReplicatedDatabase``, beside what it gets from dqlite."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from functools import partial
from typing import Final, NamedTuple

from benchmarks._measure import OURS, Meter, Row, measure_in_rounds
from benchmarks._report import thousands
from tests import ROOT
from tests.kits.real_nodes.clusters import MeasuredCluster, ZLayer

from ._clients import Processes
from ._dqlite import Dqlite, NoDqlite, fetch_dqlite
from ._ledger_load import BULK_ROWS
from ._statements import PAGE_ROWS

__all__ = ["CASES", "measure_beside_dqlite"]

_SETTLE_SECONDS: Final = 0.1
"""The followers apply the last entries in this time."""


class _Case(NamedTuple):
    """Some rows of the table.

    :param method: the name of the call in :mod:`._ledger_load`.
    :param callers: the number of calls at a time in each row.
    :param units: as how many a call counts.
    :param has_peer: whether dqlite can do this work.
    """

    title: str
    method: str
    callers: tuple[int, ...]
    units: int = 1
    has_peer: bool = True


# The bulk loads come last, because the large tables make snapshots and digests slow.
CASES: Final = (
    _Case("insert", "insert", (1, 16, 128)),
    _Case("transfer", "transfer", (1, 16, 128)),
    _Case("transfer through the ORM", "transfer_by_orm", (1, 16, 128), has_peer=False),
    _Case("read by key", "lookup", (1, 16, 128)),
    _Case(f"read of {thousands(PAGE_ROWS)} rows", "page", (1, 16)),
    _Case("bulk row, executemany", "load", (1,), BULK_ROWS),
    _Case("bulk row, json_each", "load_json", (1,), BULK_ROWS),
)


class _Program(Processes):
    """A process that calls the leader of a cluster."""

    def __init__(self, cluster: MeasuredCluster, python: str, system: str, address: str) -> None:
        super().__init__([python, "-m", f"{__package__}._ledger_load", system, address], 1, str(ROOT))
        self._cluster = cluster

    def measure_case(self, case: _Case, callers: int, seconds: float) -> dict[str, float]:
        """Return the rate, and the processor time that all nodes together take for each unit."""
        self.call(case.method, callers, seconds / 10)  # so that connections, sessions and imports exist
        time.sleep(_SETTLE_SECONDS)

        meter = Meter(self._cluster)
        figures = self.call(case.method, callers, seconds)
        time.sleep(_SETTLE_SECONDS)
        leader, follower = meter.seconds(self._cluster.leader())

        used = leader + (self._cluster.nodes - 1) * follower
        return {
            "per_second": figures["per_second"] * case.units,
            "nodes_us": 1e6 * used / (figures["count"] * case.units),
        }


def measure_beside_dqlite(directory: str, rounds: int, seconds: float) -> Iterator[Row]:
    """Yield a row for each kind of work and number of callers. Without dqlite, say why, and yield none."""
    try:
        python = fetch_dqlite()
    except NoDqlite as error:
        print(f"Left out: {error}", file=sys.stderr)
        return

    with ExitStack() as stack:
        ledger = stack.enter_context(ZLayer(f"{directory}/here", application=f"{__package__}._ledger:Ledger"))
        ledger.wait_ready()
        address = "{}:{}".format(*ledger.address(ledger.leader()))
        ours = stack.enter_context(closing(_Program(ledger, sys.executable, "Ledger", address)))

        dqlite = stack.enter_context(Dqlite(f"{directory}/dqlite"))
        theirs = stack.enter_context(closing(_Program(dqlite, python, "dqlite", dqlite.addresses[dqlite.leader()])))

        _verify(ours, theirs)  # so that no program still starts while the other is measured
        for case in CASES:
            programs = {OURS: ours, dqlite.name: theirs} if case.has_peer else {OURS: ours}
            for callers in case.callers:
                measure = partial(_Program.measure_case, case=case, callers=callers, seconds=seconds)
                medians = measure_in_rounds(programs, rounds, measure)
                yield {"work": case.title, "callers": callers} | _compared(*medians)
        _verify(ours, theirs)


def _verify(*programs: _Program) -> None:
    for program in programs:
        program.call("verify", 1, 0)


def _compared(own: Row, peer: Row | None = None) -> Row:
    if peer is None:
        return own
    return own | {
        "peer": peer["cluster"],
        "peer_per_second": peer["per_second"],
        "peer_nodes_us": peer["nodes_us"],
        "ratio": own["per_second"] / peer["per_second"],
        "steal_percent": max(own["steal_percent"], peer["steal_percent"]),
    }
