"""``python -m benchmarks.contrib._payment_load WAY ADDRESS ACCOUNTS CONNECTIONS``: makes payments and lookups.

``WAY`` is ``fields`` or ``SQLite`` for a class, and ``statements`` or ``stored function`` for PostgreSQL, to which it
opens so many connections. With ``node_service`` or ``blocking.Node`` the program embeds a node, and ``ADDRESS`` is its
id, the members and its directory, as JSON. Input and output are as in :mod:`._client_load`. It imports only the library
that it uses.
"""

from __future__ import annotations

import asyncio
import json
import random
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, nullcontext
from functools import partial
from importlib import import_module
from types import SimpleNamespace
from typing import Any, Final

from ._client_load import with_asyncio, with_threads, with_twisted

__all__ = ["CENTS", "SCHEMA"]

CENTS: Final = 250
"""The amount of each payment."""
_REFERENCE: Final = "invoice 0123456789"

SCHEMA: Final = """
    CREATE TABLE accounts (id bigint PRIMARY KEY, owner text, balance bigint);
    CREATE TABLE payments (id bigserial PRIMARY KEY, account bigint, cents bigint, reference text);
    CREATE FUNCTION pay(bigint, bigint, text, OUT remaining bigint) LANGUAGE plpgsql AS $$
    BEGIN
        UPDATE accounts SET balance = balance - $2 WHERE id = $1 AND balance >= $2 RETURNING balance INTO remaining;
        IF NOT FOUND THEN
            RAISE 'insufficient funds';
        END IF;
        INSERT INTO payments (account, cents, reference) VALUES ($1, $2, $3);
    END $$;
"""


async def _pay_by_statements(connection: Any, number: int) -> None:
    async with connection.transaction():
        if await connection.fetchval("SELECT balance FROM accounts WHERE id = $1 FOR UPDATE", number) < CENTS:
            raise ValueError("insufficient funds")
        await connection.execute("UPDATE accounts SET balance = balance - $2 WHERE id = $1", number, CENTS)
        insert = "INSERT INTO payments (account, cents, reference) VALUES ($1, $2, $3)"
        await connection.execute(insert, number, CENTS, _REFERENCE)


async def _pay_by_function(connection: Any, number: int) -> None:
    await connection.fetchval("SELECT pay($1, $2, $3)", number, CENTS, _REFERENCE)


async def _look_up(connection: Any, number: int) -> None:
    if await connection.fetchrow("SELECT owner, balance FROM accounts WHERE id = $1", number) is None:
        raise KeyError(number)


def _ten(accounts: int) -> list[int]:
    return random.sample(range(accounts), 10)


@asynccontextmanager
async def _postgresql(way: str, url: str, accounts: int, connections: int) -> AsyncIterator[SimpleNamespace]:
    # The pool of asyncpg would slow PostgreSQL down: after each use, it starts a task that resets the connection.
    idle = [await import_module("asyncpg").connect(url) for _ in range(connections)]
    available = asyncio.Semaphore(connections)

    async def call(function: Callable[[Any, int], Awaitable[None]]) -> None:
        async with available:
            connection = idle.pop()
            await function(connection, random.randrange(accounts))
            idle.append(connection)

    async def ten_lookups() -> None:
        for number in _ten(accounts):
            await _look_up(idle[0], number)

    async def lookup_of_ten() -> None:
        if len(await idle[0].fetch("SELECT owner, balance FROM accounts WHERE id = ANY($1)", _ten(accounts))) != 10:
            raise KeyError("one of ten accounts")

    pay = {"statements": _pay_by_statements, "stored function": _pay_by_function}[way]
    yield SimpleNamespace(
        payment=partial(call, pay), lookup=partial(call, _look_up), ten_lookups=ten_lookups, lookup_of_ten=lookup_of_ten
    )
    for each in idle:
        await each.close()


@asynccontextmanager
async def _class(way: str, address: str, accounts: int) -> AsyncIterator[SimpleNamespace]:
    from tests.contrib.kits.applications.payments import InDatabase, InFields
    from zlayer_consensus import aio

    kind: Any = InFields if way == "fields" else InDatabase
    client: aio.ApplicationClient[Any, Any] = aio.ApplicationClient(kind, [address])
    async with client:
        yield SimpleNamespace(
            payment=lambda: client.propose(kind.pay(random.randrange(accounts), CENTS, _REFERENCE)),
            lookup=lambda: client.query(kind.lookup(random.randrange(accounts))),
            lookup_of_ten=lambda: client.query(kind.lookup_many(_ten(accounts))),
        )


def _embedded(way: str, address: str, accounts: int) -> None:
    import zlayer_consensus as zc
    from tests.contrib.kits.applications.payments import InFields
    from zlayer_consensus import blocking

    def reads(node: Any) -> SimpleNamespace:
        def lookup(state: InFields) -> object:
            return state.accounts[random.randrange(accounts)]

        read = partial(node.read_state, lookup)
        return SimpleNamespace(lookup=read, stale_lookup=partial(read, stale=True))

    @asynccontextmanager
    async def in_twisted(reactor: Any) -> AsyncIterator[SimpleNamespace]:
        service = zc.node_service(node_id, members, directory, InFields, reactor=reactor, tls=tls)
        service.startService()
        await service.node.wait_for_leader(timeout=60)
        yield reads(service.node)
        await service.stopService()

    node_id, rows, directory = json.loads(address)
    members = [zc.InitialMember(*row) for row in rows]
    tls = {"peer": {"insecure": True}}  # like the other members
    if way == "node_service":
        with_twisted(in_twisted)
    else:
        with blocking.Node(node_id, members, directory, InFields, tls=tls) as node:
            with_threads(nullcontext(reads(node)))


def main(way: str, address: str, accounts: str, connections: str) -> None:
    """Make calls until the input ends."""
    if way in ("fields", "SQLite"):
        with_asyncio(lambda: _class(way, address, int(accounts)))
    elif way in ("node_service", "blocking.Node"):
        _embedded(way, address, int(accounts))
    else:
        with_asyncio(lambda: _postgresql(way, address, int(accounts), int(connections)))


if __name__ == "__main__":
    main(*sys.argv[1:])
