"""``python -m benchmarks.contrib._ledger_load SYSTEM ADDRESS``: calls the leader of ``Ledger`` or of ``dqlite``.

Input and output are as in :mod:`._client_load`, with the methods of :class:`Work`. It imports only the library that it
uses.
"""

from __future__ import annotations

import asyncio
import json
import random
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from importlib import import_module
from itertools import chain
from typing import Any, Final

from . import _statements as sql
from ._client_load import with_asyncio

__all__ = ["BULK_ROWS", "Work"]

BULK_ROWS: Final = 5000
"""The rows in each call of a bulk load."""
_BATCH: Final = [(number, f"owner {number}", number) for number in range(BULK_ROWS)]
_TEXT: Final = "invoice 0123456789"
_CENTS: Final = 7
_READERS: Final = 16
_TIMEOUT: Final = 60

_Call = Callable[..., Awaitable[Any]]
"""Gets the name of a method of ``Ledger``, and its arguments."""


class Work:
    """Makes the same calls at either system, and checks their results."""

    def __init__(self, write: _Call, read: _Call) -> None:
        self._write = write
        self._read = read
        self._inserts = 0
        self._transfers = 0
        self._moved = 0
        self._loaded = 0

    async def insert(self) -> None:
        await self._write("insert", random.randrange(sql.ACCOUNTS), _TEXT)
        self._inserts += 1

    async def transfer(self, method: str = "transfer") -> None:
        source = random.randrange(sql.ACCOUNTS)
        target = random.randrange(sql.ACCOUNTS)
        await self._write(method, source, target, _CENTS)
        self._transfers += 1
        self._moved += _CENTS * (target - source)

    async def transfer_by_orm(self) -> None:
        await self.transfer("transfer_by_orm")

    async def lookup(self) -> None:
        account = random.randrange(sql.ACCOUNTS)
        _, owner, _ = await self._read("lookup", account)
        assert owner == f"owner {account}"

    async def page(self) -> None:
        rows = await self._read("page", random.randrange(sql.ACCOUNTS - sql.PAGE_ROWS))
        assert len(rows) == sql.PAGE_ROWS

    async def load(self) -> None:
        await self._write("load", _BATCH)
        self._loaded += BULK_ROWS

    async def load_json(self) -> None:
        await self._write("load_json", json.dumps(_BATCH))
        self._loaded += BULK_ROWS

    async def verify(self) -> None:
        """Raise an error unless the tables have the rows of the acknowledged calls."""
        found = list(await self._read("totals"))
        expected = [self._inserts, self._transfers, self._moved, self._loaded]
        if found != expected:
            raise RuntimeError(f"the totals are {found} instead of {expected}")


@asynccontextmanager
async def _ledger(address: str) -> AsyncIterator[Work]:
    from zlayer_consensus import aio

    from ._ledger import Ledger

    client: aio.ApplicationClient[Any, Any] = aio.ApplicationClient(Ledger, [address], timeout=_TIMEOUT)
    async with client:
        yield Work(
            write=lambda method, *arguments: client.propose(getattr(Ledger, method)(*arguments)),
            read=lambda method, *arguments: client.query(getattr(Ledger, method)(*arguments)),
        )


class _DqliteLedger:
    """The methods of ``Ledger``, with as few round trips and as little work in the client as dqlite allows.

    :param writer: a connection. dqlite refuses a second writer, so writes wait for it here.
    :param readers: further connections.
    """

    def __init__(self, writer: _Connection, readers: list[_Connection]) -> None:
        self._writer = writer
        self._idle = readers
        self._writing = asyncio.Lock()
        self._reading = asyncio.Semaphore(len(readers))

    async def write(self, method: str, *arguments: object) -> None:
        async with self._writing:
            await getattr(self, method)(*arguments)

    async def read(self, method: str, *arguments: object) -> Any:
        statement = {"lookup": sql.LOOKUP, "page": sql.PAGE, "totals": sql.TOTALS}[method]
        async with self._reading:
            reader = self._idle.pop()
            rows = await reader.fetch(statement, arguments)
            self._idle.append(reader)
        return rows if method == "page" else rows[0]

    async def insert(self, account: int, text: str) -> None:
        await self._writer.execute(sql.INSERT, [account, text])

    async def transfer(self, source: int, target: int, cents: int) -> None:
        await self._writer.execute("BEGIN IMMEDIATE")
        [(balance,)] = await self._writer.fetch(sql.BALANCE_OF, [source])
        [_] = await self._writer.fetch(sql.BALANCE_OF, [target])
        assert balance >= cents

        # A script takes one round trip, but no parameters.
        script = f"{sql.ADD}; {sql.ADD}; {sql.RECORD}; COMMIT".replace("?", "%d")
        await self._writer.execute(script % (-cents, source, cents, target, source, target, cents))

    async def load(self, rows: Sequence[Sequence[object]]) -> None:
        statement = sql.LOAD + ", (?, ?, ?)" * (len(rows) - 1)  # its protocol has no executemany
        await self._writer.execute(statement, list(chain.from_iterable(rows)))

    async def load_json(self, rows: str) -> None:
        await self._writer.execute(sql.LOAD_JSON, [rows])


class _Connection:
    """A connection to dqlite. The client's own class would parse each statement in Python, which slows dqlite down."""

    def __init__(self, protocol: Any, database: int) -> None:
        self._protocol = protocol
        self._database = database

    async def execute(self, statement: str, parameters: Sequence[object] = ()) -> None:
        await self._protocol.exec_sql(self._database, statement, parameters)

    async def fetch(self, statement: str, parameters: Sequence[object]) -> Any:
        _, rows = await self._protocol.query_sql(self._database, statement, parameters)
        return rows


@asynccontextmanager
async def _dqlite(address: str) -> AsyncIterator[Work]:
    dqlite = import_module("dqliteclient")
    cluster = dqlite.ClusterClient(dqlite.MemoryNodeStore([address]), timeout=_TIMEOUT)
    async with asyncio.timeout(_TIMEOUT):  # with fewer voters, a write would be less durable than ours
        while [member.role.name for member in await cluster.cluster_info()] != ["VOTER"] * 3:
            await asyncio.sleep(0.1)

    async with AsyncExitStack() as stack:
        connections = []
        for _ in range(1 + _READERS):
            protocol = await stack.enter_async_context(cluster.open_admin_connection(address))
            connections.append(_Connection(protocol, await protocol.open_database("ledger")))

        writer, *readers = connections
        await writer.execute(sql.SCHEMA)
        ledger = _DqliteLedger(writer, readers)
        yield Work(ledger.write, ledger.read)


def main(system: str, address: str) -> None:
    """Make calls until the input ends."""
    connect = {"Ledger": _ledger, "dqlite": _dqlite}[system]
    with_asyncio(lambda: connect(address))


if __name__ == "__main__":
    main(*sys.argv[1:])
