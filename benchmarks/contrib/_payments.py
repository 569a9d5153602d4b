"""Measures the payments and lookups that asyncio programs get from a class, beside PostgreSQL and another checkout."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from importlib.util import find_spec
from typing import Any, Final

import attrs

from benchmarks._measure import OURS, Row, measure_in_rounds
from tests import ROOT
from tests.contrib.kits.applications.payments import BALANCE, InDatabase, InFields
from tests.kits.real_nodes import postgresql
from tests.kits.real_nodes.clusters import Checkout
from zlayer_consensus import blocking

from ._clients import Processes
from ._payment_load import CENTS, SCHEMA

__all__ = [
    "CALLERS",
    "WORKERS",
    "Bank",
    "Program",
    "in_class",
    "in_postgresql",
    "measure_payments",
    "missing_postgresql",
]

CALLERS: Final = (1, 16, 256)
"""The numbers of callers that share a client."""
WORKERS: Final = 16
"""The number of processes that have one caller and one client each."""
_CONNECTIONS: Final = 16
_ACCOUNTS_PER_CALL: Final = 5000


@attrs.define
class Bank:
    """A running system whose accounts are open.

    :ivar ways: how :mod:`._payment_load` can pay there. Lookups are the same for all, so they use the first.
    :ivar modules: the directory from which its clients import their code.
    :ivar totals: returns the number of stored payments, and the cents that have left the accounts.
    :ivar cluster: the nodes, unless it is PostgreSQL.
    :ivar acknowledged: the number of payments that it has acknowledged.
    """

    name: str
    ways: Sequence[str]
    address: str
    modules: str
    totals: Callable[[], tuple[int, int]]
    cluster: Checkout | None = None
    acknowledged: int = 0

    def verify(self) -> None:
        """Raise an error unless the totals are those of the acknowledged payments."""
        found, expected = self.totals(), (self.acknowledged, self.acknowledged * CENTS)
        if found != expected:
            raise RuntimeError(f"{self.name} ({self.ways[0]}) has {found} payments and cents instead of {expected}")


class Program(Processes):
    """Processes that call a bank in one way."""

    def __init__(self, bank: Bank, way: str, accounts: int, processes: int) -> None:
        self.bank, self.way = bank, way
        arguments = [way, bank.address, str(accounts), str(_CONNECTIONS // processes)]
        super().__init__([sys.executable, "-m", f"{__package__}._payment_load", *arguments], processes, bank.modules)

    def call(self, kind: str, count: int, seconds: float) -> dict[str, float]:
        figures = super().call(kind, count, seconds)
        if kind == "payment":
            self.bank.acknowledged += int(figures["count"])
        return figures


def missing_postgresql() -> str:
    """Return installation advice if PostgreSQL or its client is not installed, and otherwise an empty string."""
    return postgresql.missing() or ("" if find_spec("asyncpg") else "asyncpg, of the extra dev, is not installed")


def measure_payments(
    directory: str, accounts: int, rounds: int, seconds: float, against: str | None = None
) -> Iterator[Row]:
    """Yield a row for each call, system and way, with the rate for each number of callers.

    :param against: another checkout, whose nodes are measured with its own clients.
    """
    rows: dict[tuple[str, str, str], Row] = {}
    with ExitStack() as stack:
        banks = [] if missing_postgresql() else [stack.enter_context(in_postgresql(accounts))]
        for way in ("fields", "SQLite"):
            for source in (None, against) if against else (None,):
                banks.append(stack.enter_context(in_class(f"{directory}/{len(banks)}", source, way, accounts)))
        os.sync()  # or the first rounds would wait for the writing back of the accounts
        for processes, cases in (1, {str(count): count for count in CALLERS}), (WORKERS, {"workers": 1}):
            with _programs(banks, accounts, processes) as programs:
                for case, count in cases.items():
                    for names, found in _compare(programs, count, rounds, seconds):
                        row = rows.setdefault(names, dict(zip(("call", "cluster", "way"), names, strict=True)))
                        row |= {f"{key}_{case}": found[key] for key in ("per_second", "p50_ms", "p99_ms")}
                        row["steal_percent"] = max(row.get("steal_percent", 0), found["steal_percent"])
        for bank in banks:
            bank.verify()
    yield from rows.values()


def _compare(
    programs: Sequence[Program], count: int, rounds: int, seconds: float
) -> Iterator[tuple[tuple[str, str, str], Row]]:
    """Measure the programs by turns, with ``count`` callers in each process. Yield names and figures."""
    readers = [each for each in programs if each.way == each.bank.ways[0]]
    for kind, some in ("payment", programs), ("lookup", readers):
        measure = partial(Program.measure, kind=kind, count=count, seconds=seconds)
        medians = measure_in_rounds({f"{each.bank.name}, {each.way}": each for each in some}, rounds, measure)
        for program, found in zip(some, medians, strict=True):
            yield (kind, program.bank.name, program.way), found


@contextmanager
def _programs(banks: Sequence[Bank], accounts: int, processes: int) -> Iterator[list[Program]]:
    with ExitStack() as stack:
        programs = []
        for bank in banks:
            for way in bank.ways:
                programs.append(stack.enter_context(closing(Program(bank, way, accounts, processes))))
                programs[-1].call("payment", 1, 0)  # so that no process still starts while another is measured
        yield programs


@contextmanager
def in_postgresql(accounts: int) -> Iterator[Bank]:
    """Run PostgreSQL with so many accounts."""
    with postgresql.replicated() as url:
        execute = partial(postgresql.execute, url)
        execute(SCHEMA)
        execute(f"INSERT INTO accounts SELECT n, 'owner ' || n, {BALANCE} FROM generate_series(0, {accounts - 1}) n")
        execute("VACUUM ANALYZE accounts")

        def totals() -> tuple[int, int]:
            spent = execute(f"SELECT sum({BALANCE} - balance) FROM accounts")
            return int(execute("SELECT count(*) FROM payments")), int(spent)

        yield Bank(f"PostgreSQL {postgresql.version()}", ["statements", "stored function"], url, str(ROOT), totals)


@contextmanager
def in_class(directory: str, source: str | None, way: str, accounts: int) -> Iterator[Bank]:
    """Run three nodes with so many accounts, on the code of the checkout ``source``, by default this one."""
    kind: Any = InFields if way == "fields" else InDatabase
    ranges = [(first, min(first + _ACCOUNTS_PER_CALL, accounts)) for first in range(0, accounts, _ACCOUNTS_PER_CALL)]
    with Checkout(directory, source or str(ROOT), f"{kind.__module__}:{kind.__name__}") as cluster:
        cluster.wait_ready()
        address = "{}:{}".format(*cluster.address(cluster.leader()))
        client: blocking.ApplicationClient[Any, Any] = blocking.ApplicationClient(kind, [address], timeout=60)

        def totals() -> tuple[int, int]:
            return client.query(kind.count_payments()), sum(client.query(kind.spent(*each)) for each in ranges)

        with client:
            for each in ranges:
                client.propose(kind.open(*each))
            name = f"version {cluster.status(0)['version']}" if source else OURS
            yield Bank(name, [way], address, cluster.modules, totals, cluster)
