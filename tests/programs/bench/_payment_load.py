"""``python -m tests.programs.bench._payment_load WAY ADDRESS ACCOUNTS CONNECTIONS``: makes payments and lookups.

``WAY`` is ``fields`` or ``SQLite`` for a class, and ``statements`` or ``stored function`` for PostgreSQL, to which it
opens so many connections. Input and output are as in :mod:`._client_load`. It imports only the library that it uses.
"""

from __future__ import annotations

import asyncio
import random
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from importlib import import_module
from types import SimpleNamespace
from typing import Any, Final

from ._client_load import with_asyncio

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

    pay = {"statements": _pay_by_statements, "stored function": _pay_by_function}[way]
    yield SimpleNamespace(payment=partial(call, pay), lookup=partial(call, _look_up))
    for each in idle:
        await each.close()


@asynccontextmanager
async def _class(way: str, address: str, accounts: int) -> AsyncIterator[SimpleNamespace]:
    from tests.kits.applications.payments import InDatabase, InFields
    from zlayer_consensus import aio

    kind: Any = InFields if way == "fields" else InDatabase
    client: aio.ApplicationClient[Any, Any] = aio.ApplicationClient(kind, [address])
    async with client:
        yield SimpleNamespace(
            payment=lambda: client.propose(kind.pay(random.randrange(accounts), CENTS, _REFERENCE)),
            lookup=lambda: client.query(kind.lookup(random.randrange(accounts))),
        )


def main(way: str, address: str, accounts: str, connections: str) -> None:
    """Make calls until the input ends."""
    if way in ("fields", "SQLite"):
        with_asyncio(lambda: _class(way, address, int(accounts)))
    else:
        with_asyncio(lambda: _postgresql(way, address, int(accounts), int(connections)))


if __name__ == "__main__":
    main(*sys.argv[1:])
