"""Tests for the commands and queries that clients send to an application."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from dataclasses import dataclass
from random import Random
from typing import Any

import cbor2
import pytest

import zlayer_consensus as zc
from tests.kits.applications.functions import function_application
from zlayer_consensus._access.rights import ANYBODY, Principal, Right
from zlayer_consensus.daemon._api._clients._application import ApplicationCalls
from zlayer_consensus.errors import RequestRefused, SessionExpired
from zlayer_consensus.testing import Cluster

READER = Principal("reader", {Right.READ: (b"",), Right.WRITE: (b"some/",)})
ANNA = Principal("anna", {Right.WRITE: (b"",)})
BERT = Principal("bert", {Right.WRITE: (b"",)})


@dataclass(frozen=True)
class Write:
    author: str
    note: Any = None


@dataclass(frozen=True)
class Clear:
    pass


@dataclass(frozen=True)
class Author(zc.Query[str]):
    position: int


@dataclass(frozen=True)
class Secret(zc.Query[str]):
    pass


def write(notes: list[Write], command: Write) -> int:
    notes.append(command)
    return len(notes)


def check(client: str, command: Write) -> Any:
    if command.author == "false":
        return False
    if command.author == "bug":
        raise KeyError("bug")
    if client not in (command.author, ANYBODY.name):
        raise zc.DomainError("not_yours", f"{client} is not {command.author}")
    return None


class Board:
    """A one-node cluster that receives calls as they would arrive from clients."""

    def __init__(self, **open_to_clients: Any) -> None:
        hooks: dict[str, Any] = {"check_client": check, "frees_space": lambda command: command.note == "less"}
        self.application: zc.Application = function_application(
            [],
            write,
            state_type=list[Write],
            types=zc.declare_raft_types(Write | Clear, int, **open_to_clients),
            query=lambda notes, query: notes[query.position].author,
            **(hooks if open_to_clients else {}),
        )
        self.cluster = Cluster(self.application, 1)
        self.calls = ApplicationCalls(self.cluster.node(), self.application)

    def propose(self, client: Principal, command: Any, session: int = 0) -> Any:
        data = command if isinstance(command, bytes) else cbor2.dumps(command)
        applied = self.calls.propose(client, data, session=session, sequence=1 if session else 0, timeout=5)
        return cbor2.loads(self.cluster.wait(applied).result)

    def query(self, client: Principal, query: Any) -> Any:
        return cbor2.loads(self.cluster.wait(self.calls.query(client, cbor2.dumps(query), timeout=5)))


@pytest.fixture
def board() -> Iterator[Board]:
    made = Board(client_commands=Write, client_queries=Author)
    with made.cluster:
        yield made


BY_ANNA = {"Write": {"author": "anna"}}
FIRST = {"Author": {"position": 0}}


@pytest.mark.slow
def test_commands_need_write_rights_and_queries_need_read_rights(board: Board) -> None:
    assert board.propose(ANNA, BY_ANNA) == 1
    assert board.query(READER, FIRST) == "anna"
    with pytest.raises(RequestRefused, match="reader may not propose"):
        board.propose(READER, {"Write": {"author": "reader"}})
    with pytest.raises(RequestRefused, match="anna may not send queries"):
        board.query(ANNA, FIRST)


def test_client_commands_and_queries_are_refused_by_default() -> None:
    board = Board()
    with board.cluster:
        with pytest.raises(zc.ConversionError, match="no client_commands"):
            board.propose(ANYBODY, BY_ANNA)
        with pytest.raises(zc.ConversionError, match="no client_queries"):
            board.query(ANYBODY, FIRST)


def test_types_not_declared_for_clients_are_refused(board: Board) -> None:
    with pytest.raises(zc.ConversionError, match="expected Write, got 'Clear'"):
        board.propose(ANYBODY, {"Clear": {}})
    with pytest.raises(zc.ConversionError, match="expected Author, got 'Secret'"):
        board.query(ANYBODY, {"Secret": {}})


def test_command_is_refused_if_check_client_raises_or_returns_false(board: Board) -> None:
    with pytest.raises(zc.CommandRefused, match="bert is not anna"):
        board.propose(BERT, BY_ANNA)
    with pytest.raises(RequestRefused, match="the check of Write has failed with KeyError"):
        board.propose(BERT, {"Write": {"author": "bug"}})
    with pytest.raises(RequestRefused, match="but returned False"):
        board.propose(BERT, {"Write": {"author": "false"}})
    assert board.cluster.read_state(len) == 0


def test_command_is_refused_if_frees_space_returns_a_coroutine(board: Board) -> None:
    board.application.frees_space = lambda _command: asyncio.sleep(0)  # type: ignore[assignment]
    with pytest.raises(RequestRefused, match="frees_space has returned a coroutine"):
        board.propose(ANYBODY, BY_ANNA)


def test_result_of_the_frees_space_function_is_passed_to_propose(board: Board) -> None:
    node, flags = board.cluster.node(), []
    propose = node.serving.propose_encoded

    def record(command: Any, **options: Any) -> Any:
        flags.append(options["frees_space"])
        return propose(command, **options)

    vars(node.serving)["propose_encoded"] = record
    for note in ("less", "more"):
        board.propose(ANNA, {"Write": {"author": "anna", "note": note}})
    assert flags == [True, False]


def test_session_can_be_used_only_by_its_owner(board: Board) -> None:
    session = board.cluster.wait(board.cluster.node().register_session(owner="anna"))
    with pytest.raises(SessionExpired):
        board.propose(BERT, {"Write": {"author": "bert"}}, session)
    assert [board.propose(ANNA, BY_ANNA, session) for _ in range(2)] == [1, 1]


def test_exception_in_a_query_fails_the_call(board: Board) -> None:
    with pytest.raises(zc.CallFailed) as raised:
        board.query(READER, FIRST)
    assert raised.value.exception == "IndexError"


def nested(depth: int) -> Any:
    return [nested(depth - 1)] if depth else 0


@pytest.mark.parametrize(
    "note",
    [nested(41), nested(300), [0] * 70_000, {b"s": [[]]}, {b"q": [-1]}, {b"d": [{b"i": "f" * 5000}, {b"?": ""}]}],
    ids=["deep for the state", "deep for CBOR", "many values", "unhashable", "negative length", "huge key"],
)
def test_malformed_command_does_not_reach_apply(board: Board, note: Any) -> None:
    with pytest.raises(zc.ConversionError):
        board.propose(ANNA, {"Write": {"author": "anna", "note": note}})
    assert board.cluster.read_state(len) == 0


@pytest.mark.slow
def test_corrupted_commands_that_are_accepted_survive_a_snapshot_and_restart(board: Board) -> None:
    """A command with one random byte changed is either refused, or leaves a state that can be saved and loaded."""
    random, note = Random(0), [{b"t": [1, 2.5]}, {b"d": [1, {b"N": "1.5"}]}, {b"z": ["a"]}, {b"q": [3, None]}]
    intact = cbor2.dumps({"Write": {"author": "anna", "note": note}})
    applied = 0
    for _ in range(500):
        data = bytearray(intact)
        data[random.randrange(len(data))] = random.randrange(256)
        try:
            applied = board.propose(ANYBODY, bytes(data))
        except zc.ConversionError:
            continue
    board.cluster.wait(board.cluster.node().snapshot())
    board.cluster.restart(1)
    assert 0 < applied == board.cluster.read_state(len) < 500
