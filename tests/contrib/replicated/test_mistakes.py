"""The errors for common mistakes name the cure."""

from __future__ import annotations

import asyncio
import itertools
from abc import ABC, abstractmethod
from collections import deque
from dataclasses import dataclass, field, make_dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any, ClassVar, Final, Protocol
from uuid import uuid4

import pytest
from pydantic import create_model

import zlayer_consensus as zc
from tests.kits.system import free_ports
from zlayer_consensus import aio, blocking
from zlayer_consensus._access.rights import Principal, Right
from zlayer_consensus._config.tables import application_rule
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase
from zlayer_consensus.testing import Cluster

from .fields._kit import Member

NODES: list[Any] = []


@dataclass
class Board(replicated.Replicated):
    cards: dict[str, str] = field(default_factory=dict)
    texts: list[str] = field(default_factory=list)

    @replicated.command
    def add(self, text: str) -> None:
        self.texts.append(text)

    @replicated.command
    def views(self, assign: bool) -> list[str]:
        view: Any = self.cards.values()
        if assign:
            self.texts = view
        return [] if assign else view

    @replicated.command
    def propose_another(self) -> None:
        NODES[0].propose(Board.add("inner"))


def test_awaiting_a_call_says_to_propose_it() -> None:
    async def add() -> None:
        await Board.add("x")  # type: ignore[misc]

    with pytest.raises(TypeError, match=r"Board.add\(text='x'\) is only a call.*propose"):
        asyncio.run(add())


@pytest.mark.parametrize("assign", [False, True])
def test_view_in_place_of_a_list_says_to_convert_it(assign: bool) -> None:
    with Cluster(Board, 1) as cluster, pytest.raises(zc.CallFailed, match=r"view of a dict; convert it with list\("):
        cluster.propose(Board.views(assign))


@pytest.mark.parametrize(
    ("given", "cure"), [("board.py", "board:application"), ("./a/board.py:Board", "a.board:Board")]
)
def test_file_in_place_of_an_application_says_what_to_write(given: str, cure: str) -> None:
    assert f'write "{cure}"' in str(application_rule(given))


def test_client_without_rights_is_told_the_setting_and_nothing_of_keys() -> None:
    text = str(Principal("web", {}).forbidden(Right.READ))
    assert text.endswith('may not read or write anything; give it read = [""] or write = [""] in [clients.web]')


def test_table_of_sqlmodel_is_refused_as_such() -> None:
    as_sqlmodel_sets_it: Any = {"table": True}
    fields: Any = [("hero", create_model("Hero", __config__=as_sqlmodel_sets_it) | None, field(default=None))]
    with pytest.raises(TypeError, match="use one without table=True"):
        Cluster(make_dataclass("App", fields, bases=(replicated.Replicated,)))


@pytest.mark.slow
def test_method_that_proposes_to_its_own_node_fails_and_the_inner_command_does_not_run(tmp_path: Path) -> None:
    with blocking.Node(1, {1: f"127.0.0.1:{free_ports(1)[0]}"}, tmp_path, Board) as node:
        NODES[:] = [node]
        with pytest.raises(zc.CallFailed, match="cannot propose"):
            node.propose(Board.propose_another())
        node.propose(Board.add("later"))
        assert node.read_state(lambda board: list(board.texts)) == ["later"]
    NODES.clear()


@pytest.mark.parametrize("with_asyncio", [False, True])
def test_method_that_proposes_through_a_client_fails_before_that_connects(with_asyncio: bool) -> None:
    addresses = [f"127.0.0.1:{free_ports(1)[0]}"]

    async def propose(call: Any) -> None:
        async with aio.ApplicationClient(Board, addresses, timeout=0.1) as client:
            await client.propose(call)

    with Cluster(Board, 1) as cluster, blocking.ApplicationClient(Board, addresses, timeout=0.1) as client:
        NODES[:] = [SimpleNamespace(propose=lambda call: asyncio.run(propose(call))) if with_asyncio else client]
        with pytest.raises(zc.CallFailed, match=r"cannot propose.*self\.NAME"):
            cluster.propose(Board.propose_another())
    NODES.clear()


def part(name: str, **members: Any) -> Any:
    return dataclass(type(name, (replicated.Replicated,), members))


def expire() -> Any:
    def _expire(self: Any) -> None:
        pass

    return replicated.command(_expire)


MEMBERS: dict[str, Any] = {
    "_expire": lambda: {"_expire": expire()},
    "items": lambda: {"__annotations__": {"items": dict[str, int]}, "items": field(default_factory=dict)},
    "last_id": lambda: {"__annotations__": {"last_id": int}, "last_id": 0},
    "helper": lambda: {"helper": lambda self: None},
    "on_new_cluster": lambda: {"on_new_cluster": lambda self: None},
    "__post_init__": lambda: {"__post_init__": lambda self: None},
    "__attrs_post_init__": lambda: {"__attrs_post_init__": lambda self: None},
    "__attrs_pre_init__": lambda: {"__attrs_pre_init__": lambda self: None},
    "LIMIT": lambda: {"LIMIT": uuid4()},
}


@pytest.mark.parametrize("name", MEMBERS)
def test_name_that_unrelated_bases_declare_is_refused_unless_the_class_defines_it(name: str) -> None:
    bases = part("Leases", **MEMBERS[name]()), part("Sessions", **MEMBERS[name]())
    with pytest.raises(TypeError, match=f"App inherits {name} from both Leases and Sessions.*define {name} in App"):
        type("App", bases, {})
    decided: Any = dataclass(type("App", bases, MEMBERS[name]()))
    zc.Application(dataclass(type("Later", (decided, bases[1]), {})))


def test_bases_may_share_what_they_inherit_override_require_or_merge() -> None:
    @dataclass
    class Base(replicated.Replicated):
        LIMIT = 3
        count: int = 0
        _expire = expire()

    class Requires(ABC):
        count: int
        LIMIT = 3

        @abstractmethod
        def helper(self) -> None: ...

        def on_new_cluster(self) -> None:
            self.count = 0

    members = {"migrations": {"one": lambda data: None}, "helper": lambda self: None, "_expire": expire()}
    one: Any = dataclass(type("One", (Base,), members))
    other: Any = dataclass(type("Other", (Base,), {"migrations": {"other": lambda data: None}, "_expire": expire()}))
    with pytest.raises(TypeError, match="on_new_cluster from both Replicated and Requires"):
        type("App", (one, other, Requires), {})
    del Requires.on_new_cluster
    zc.Application(dataclass(type("App", (one, other, Requires), {})))


def extending(name: str) -> Any:
    @dataclass
    class Part(replicated.Replicated):
        def on_new_cluster(self: Any) -> None:
            super().on_new_cluster()
            self.ran.append(name)

    Part.__name__ = name
    return Part


def test_class_has_to_define_a_hook_that_its_bases_extend_and_then_each_runs_once() -> None:
    leases, orders = extending("Leases"), extending("Orders")
    with pytest.raises(TypeError, match=r"both Leases and Orders.*only calls super\(\)\.on_new_cluster keeps"):
        type("App", (leases, orders), {})

    @dataclass
    class App(leases, orders):  # type: ignore[misc, valid-type]
        ran: list[str] = field(default_factory=list)

        def on_new_cluster(self) -> None:
            super().on_new_cluster()

    restored = Member(App, Member(App), leads=False)
    restored.lead(b"another cluster")
    assert list(restored.state().ran) == ["Orders", "Leases"]


def test_hook_that_calls_the_other_base_by_its_name_gets_the_one_advice_to_define_it() -> None:
    second = part("Second", __post_init__=lambda self: None)
    first = part("First", __post_init__=lambda self: second.__post_init__(self))
    with pytest.raises(TypeError, match="define __post_init__ in Counter") as caught:
        type("Counter", (first, second), {})
    assert "rename" not in str(caught.value)


def test_hook_of_a_protocol_does_not_hide_that_of_another_base() -> None:
    class Checked(Protocol):
        def __post_init__(self) -> None: ...

    with pytest.raises(TypeError, match="inherits __post_init__ from both Checked and Leases"):
        type("App", (Checked, part("Leases", __post_init__=lambda self: None)), {})


def test_bases_may_have_equal_constants() -> None:
    type("App", tuple(part(name, LIMIT=int("1000"), KINDS=tuple("ab")) for name in ("Leases", "Sessions")), {})
    with pytest.raises(TypeError, match="inherits LIMIT"):
        type("App", (part("Leases", LIMIT=1000), part("Sessions", LIMIT=2000)), {})


def test_base_may_require_a_command_of_an_earlier_one() -> None:
    requires = part("Requires", _expire=replicated.command(abstractmethod(expire().function)))
    provides = part("Provides", _expire=expire())
    zc.Application(dataclass(type("App", (provides, requires), {})))
    with pytest.raises(TypeError, match="inherits _expire"):  # the empty body would run
        type("App", (requires, provides), {})


def test_mutable_attribute_in_lower_case_is_not_told_to_use_capitals() -> None:
    with pytest.raises(TypeError, match=r"App\.jobs needs an annotation.*write a constant with ClassVar$"):
        type("App", (replicated.Replicated,), {"jobs": []})


def test_mutable_class_attribute_is_refused_in_the_class_of_an_item() -> None:
    job = make_dataclass("Job", [("name", str)], namespace={"TAGS": deque()})
    jobs: Any = ("jobs", list[job], field(default_factory=list))  # type: ignore[valid-type]
    with pytest.raises(TypeError, match=r"Job\.TAGS is a class attribute that can be changed") as caught:
        Cluster(make_dataclass("Queue", [jobs], bases=(replicated.Replicated,)), 1)
    assert "version" not in str(caught.value)


@pytest.mark.parametrize(
    ("base", "advice"), [(replicated.Replicated, "make it a field"), (ReplicatedDatabase, "a table")]
)
@pytest.mark.parametrize("hints", [{}, {"JOBS": Final}, {"JOBS": "Final[list[str]]"}])
def test_mutable_constant_of_a_replicated_class_needs_class_var(base: type, advice: str, hints: dict[str, Any]) -> None:
    def declare(hints: dict[str, Any], value: object) -> None:
        zc.Application(dataclass(type("App", (base,), {"__annotations__": hints, "JOBS": value})))

    with pytest.raises(TypeError, match=rf"App\.JOBS is a class attribute .*{advice}.*JOBS: ClassVar"):
        declare(hints, [])
    declare(hints, ("a", "b"))
    declare({"JOBS": ClassVar}, [])


def test_constant_is_recognised_by_final_itself_and_not_by_the_name_of_its_type() -> None:
    def fields_of(hint: str) -> list[str]:
        app: Any = dataclass(type("App", (replicated.Replicated,), {"__annotations__": {"LAST": hint}, "LAST": None}))
        return list(vars(app()))

    assert fields_of("Final[None]") == []
    assert fields_of("Rounds.Final | None") == ["LAST"]


def test_mutable_attribute_of_a_mixin_is_refused_in_a_replicated_class() -> None:
    mixin = type("Numbering", (), {"ids": itertools.count(1)})
    with pytest.raises(TypeError, match=r"Numbering\.ids is a class attribute"):
        zc.Application(make_dataclass("App", [], bases=(mixin, replicated.Replicated)))


def test_call_of_a_class_that_was_defined_twice_is_explained() -> None:
    declared = part("Leases", _expire=expire())
    other = part("Leases", _expire=expire())
    with pytest.raises(zc.ConversionError, match=r"another class with that name, .* imported twice"):
        zc.Application(declared).types.encode_request(other._expire())
