"""Tests for clients that are passed to another process, as ``multiprocessing`` does unless it forks."""

from __future__ import annotations

import zlayer_consensus as zc
from tests.kits.cases.pickling import assert_copy_has_a_session_of_its_own


def add(state: list[int], number: int) -> int:
    state.append(number)
    return sum(state)


def test_copy_of_an_application_client_has_a_session_of_its_own() -> None:
    types = zc.declare_raft_types(int, int, client_commands=int)
    application = zc.Application(lambda: zc.FunctionStateMachine([], add), types=types)
    assert_copy_has_a_session_of_its_own(application, 1)
