"""The clients of an application, with a real node."""

import asyncio
from dataclasses import dataclass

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
            assert await proposing == 2
            assert await client.query(Items()) == ["a", "b"]
            assert await client.wait_until(Items()) == ["a", "b"]

    application = function_application(list[str](), add, types=TYPES, name="list", query=lambda state, _: state)
    with served(application) as address, blocking.ApplicationClient(application, [address], timeout=60) as client:
        assert client.propose(Add(["a"])) == 1
        asyncio.run(main())
        assert client.query(Items()) == ["a", "b"]
        assert client.wait_until(Items()) == ["a", "b"]
        with pytest.raises(DomainError, match="empty"):
            client.propose(Add([]))
