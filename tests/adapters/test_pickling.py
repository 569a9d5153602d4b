"""Tests for clients that are passed to another process, as ``multiprocessing`` does unless it forks."""

from __future__ import annotations

import pickle
from typing import Any

import pytest

import zlayer_consensus as zc
from tests.kits.real_nodes.served_node import served
from tests.kits.simulated_nodes.classes import Ledger
from zlayer_consensus import blocking


def copied(client: Any) -> Any:
    return pickle.loads(pickle.dumps(client))


def add(state: list[int], number: int) -> int:
    state.append(number)
    return sum(state)


@pytest.mark.parametrize("is_class", [True, False])
def test_copy_of_an_application_client_has_a_session_of_its_own(is_class: bool) -> None:
    types = zc.declare_raft_types(int, int, client_commands=int)
    application: Any = (
        zc.Application(Ledger, check_client=lambda _client, _command: None)
        if is_class
        else zc.Application(lambda: zc.FunctionStateMachine([], add), types=types)
    )
    call: Any = Ledger.add(1) if is_class else 1
    with served(application) as address, blocking.ApplicationClient(application, [address], timeout=60) as client:
        assert client.propose(call) == 1
        with copied(client.at(address)) as copy:
            assert [each.propose(call) for each in (copy, client)] == [2, 3]
