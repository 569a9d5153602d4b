"""The clients of an application, with a real node. mypy checks the types that are asserted here."""

import asyncio
from dataclasses import dataclass
from typing import assert_type

import pytest

from tests.kits.applications.functions import function_application
from tests.kits.real_nodes.served_node import served
from zlayer_consensus import ApplyContext, DomainError, Query, aio, blocking, declare_raft_types


@dataclass
class Add:
    items: list[str]


@dataclass
class Items(Query[list[str]]):
    pass


def add(state: list[str], command: Add, context: ApplyContext) -> int:
    if not command.items:
        raise DomainError("empty")
    state += command.items
    return len(state)


TYPES = declare_raft_types(Add, int, client_commands=Add, client_queries=Items)


def test_blocking_and_aio_clients_send_typed_commands_and_queries() -> None:
    async def main() -> None:
        async with aio.ApplicationClient(application, [address], timeout=60) as client:
            command = Add(["b"])
            proposing = asyncio.create_task(client.propose(command))
            await asyncio.sleep(0)
            command.items.append("too late")
            assert assert_type(await proposing, int) == 2
            assert assert_type(await client.query(Items()), list[str]) == ["a", "b"]
            assert assert_type(await client.wait_until(Items()), list[str]) == ["a", "b"]

    application = function_application(list[str](), add, types=TYPES, name="list", query=lambda state, _: state)
    with served(application) as address, blocking.ApplicationClient(application, [address], timeout=60) as client:
        assert assert_type(client.propose(Add(["a"])), int) == 1
        asyncio.run(main())
        assert assert_type(client.query(Items()), list[str]) == ["a", "b"]
        assert assert_type(client.wait_until(Items()), list[str]) == ["a", "b"]
        with pytest.raises(DomainError, match="empty"):
            client.propose(Add([]))
