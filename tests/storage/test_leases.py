"""The leases of a ``FunctionStateMachine``, and the mistakes in their declaration.

``tests/released/test_leases.py`` has the effect of each entry to the millisecond.
"""

from __future__ import annotations

import dataclasses
from collections import Counter
from dataclasses import dataclass, field, make_dataclass
from typing import Any, ClassVar, Generic, NamedTuple, TypeVar

import attrs
import pydantic
import pytest
from zope.interface import implementer

import zlayer_consensus as zc
from tests.kits.applications.claims import COMMANDS, Assign, Claim, Note, State, apply, free, leases_of, make_machine
from tests.kits.simulated_nodes.node_cluster import ChunkedMachine
from zlayer_consensus.storage import INewCluster, IStateTimers
from zlayer_consensus.testing import Cluster

T = TypeVar("T")


def at(elapsed_ms: int, index: int = 1) -> zc.ApplyContext:
    return zc.ApplyContext(index, 1_800_000_000_000, elapsed_ms)


def start(machine: Any = make_machine, commands: Any = COMMANDS, response: Any = Any) -> None:
    Cluster(zc.Application(machine, types=zc.declare_raft_types(commands, response)), 1).close()


def test_id_is_frozen_and_has_no_order() -> None:
    lease: Any = zc.LeaseId(1, 2, 3)
    with pytest.raises(dataclasses.FrozenInstanceError):
        lease.ttl_ms = 4
    with pytest.raises(TypeError):
        sorted([lease, zc.LeaseId(2, 2, 3)])


class Model(pydantic.BaseModel):
    lease: zc.LeaseId


@attrs.frozen
class Slotted:
    lease: zc.LeaseId


class Named(NamedTuple):
    lease: zc.LeaseId


@dataclass(frozen=True)
class Inherited(Claim):
    pass


@dataclass(frozen=True)
class Box(Generic[T]):
    lease: T


@pytest.mark.parametrize("kind", [Model, Slotted, Named, Inherited, Box], ids=lambda kind: kind.__name__)
def test_lease_is_checked_in_each_kind_of_class(kind: Any) -> None:
    start(commands=(Box[zc.LeaseId] if kind is Box else kind) | zc.LeaseCommand)
    machine = make_machine()
    command = kind(lease=machine.apply(zc.GrantLease(100), at(0)))
    machine.apply(command, at(100))
    with pytest.raises(zc.DomainError) as raised:
        machine.apply(command, at(101))
    assert raised.value.reason == "lease_ended"
    assert machine.state.applied == [kind.__name__]


@pytest.mark.parametrize("ended", [0, 1])
def test_command_with_two_leases_needs_both(ended: int) -> None:
    machine = make_machine()
    leases = [machine.apply(zc.GrantLease(100), at(0, index)) for index in (1, 2)]
    machine.apply(zc.ReleaseLease(leases[ended]), at(1))
    with pytest.raises(zc.DomainError) as raised:
        machine.apply(make_dataclass("Move", ["source", "target"])(*leases), at(1))
    assert raised.value.details == {"index": leases[ended].index}


@pytest.mark.parametrize("command", [Note([]), Assign("anna"), Assign(None), 5, None], ids=repr)
def test_command_without_a_lease_is_applied(command: Any) -> None:
    machine = make_machine()
    machine.apply(command, at(0))
    assert machine.state.applied == [type(command).__name__]


def test_timers_and_on_new_cluster_may_be_methods_of_a_subclass() -> None:
    @implementer(IStateTimers, INewCluster)
    class Machine(zc.FunctionStateMachine):
        def next_timer(self) -> int | None:
            return None if self.state.applied else 500

        def on_timer(self, context: zc.ApplyContext) -> str:
            self.state.applied.append("timer")
            return "rang"

        def on_new_cluster(self, context: zc.ApplyContext) -> None:
            self.state.applied.append("restored")

    machine = Machine(State(), apply, leases=leases_of, on_lease_end=free)
    short = machine.apply(zc.GrantLease(100), at(0, 1))
    long = machine.apply(zc.GrantLease(900), at(0, 2))
    assert machine.next_timer() == 101
    assert machine.on_timer(at(101)) is None
    assert (machine.state.ended, machine.next_timer()) == ([short], 500)

    assert machine.on_timer(at(500)) == "rang"
    machine.on_new_cluster(at(600))
    assert (machine.state.applied, machine.state.leases) == (["timer", "restored"], {long: 1501})


def test_own_timer_that_on_lease_end_sets_runs_at_the_same_entry() -> None:
    machine = make_machine(
        next_timer=lambda state: 0 if state.ended else None, on_timer=lambda state, context: state.ended.pop()
    )
    lease = machine.apply(zc.GrantLease(1), at(0))
    assert machine.on_timer(at(2)) == lease


# Mistakes


async def coroutine(state: Any, lease: Any, context: Any) -> None:
    pass


@pytest.mark.parametrize(
    ("options", "culprit"),
    [
        ({"leases": None}, "leases"),
        ({"on_lease_end": None}, "on_lease_end"),
        ({"on_lease_end": coroutine}, "on_lease_end"),
        ({"on_lease_end": lambda state, lease: None}, "on_lease_end"),
    ],
)
def test_missing_or_unsuitable_function_is_refused(options: dict[str, Any], culprit: str) -> None:
    with pytest.raises(TypeError, match=f"^{culprit} must be a function"):
        make_machine(**options)


def state_with(kind: Any, value: Any) -> Any:
    return make_dataclass("Other", [("leases", kind)])(value)


@dataclass
class Shared:
    leases: ClassVar[dict[zc.LeaseId, int]] = {}


@dataclass
class Computed:
    stored: dict[zc.LeaseId, int] = field(default_factory=dict)

    @property
    def leases(self) -> dict[zc.LeaseId, int]:
        return dict(self.stored)


UNSUITABLE = {
    "other keys": state_with(dict[int, int], {}),
    "other values": state_with(dict[zc.LeaseId, str], {}),
    "floats": state_with(dict[zc.LeaseId, float], {}),
    "optional values": state_with(dict[zc.LeaseId, int | None], {}),
    "any values": state_with(dict[zc.LeaseId, Any], {}),
    "plain": state_with(Any, {}),
    "list": state_with(list[zc.LeaseId], []),
    "counter": state_with(Counter[zc.LeaseId], Counter()),
    "not empty": State({zc.LeaseId(1, 1, 1): 1}),
    "class attribute": Shared(),
    "copy": Computed(),
}


@pytest.mark.parametrize("name", UNSUITABLE)
def test_unsuitable_field_is_refused(name: str) -> None:
    with pytest.raises(TypeError, match=r"leases must return a field of the state that has the type dict\[LeaseId"):
        make_machine(UNSUITABLE[name], leases=lambda state: state.leases)
    assert Shared.leases == {}


class ModelState(pydantic.BaseModel):
    leases: dict[zc.LeaseId, int] = pydantic.Field(default_factory=dict)


@pytest.mark.parametrize(
    ("state", "leases"),
    [(ModelState(), lambda state: state.leases), (state_with(State, State()), lambda state: state.leases.leases)],
    ids=["model", "nested"],
)
def test_field_may_be_in_a_model_or_in_a_part_of_the_state(state: Any, leases: Any) -> None:
    machine = make_machine(state, leases=leases)
    lease = machine.apply(zc.GrantLease(5), at(0))
    assert leases(machine.state) == {lease: 6}
    assert leases(state) == leases(machine.fresh().state) == {}


@pytest.mark.parametrize("commands", [COMMANDS, zc.LeaseCommand, Claim], ids=["all", "the three", "an id"])
@pytest.mark.parametrize(
    "machine", [lambda: zc.FunctionStateMachine(State(), apply), ChunkedMachine], ids=["function", "own class"]
)
def test_commands_with_leases_need_a_machine_with_leases(machine: Any, commands: Any) -> None:
    with pytest.raises(TypeError, match="need a FunctionStateMachine with leases"):
        start(machine, commands)


@pytest.mark.parametrize("commands", [Any, bytes, Claim, Claim | zc.GrantLease | zc.RenewLease])
def test_machine_with_leases_needs_all_three_commands(commands: Any) -> None:
    with pytest.raises(TypeError, match="add LeaseCommand to the commands"):
        start(commands=commands)


@pytest.mark.parametrize(
    "kind",
    [
        list[zc.LeaseId],
        list[zc.LeaseId] | None,
        dict[zc.LeaseId, int],
        tuple[str, zc.LeaseId],
        list[Claim],
        Claim,
        Claim | str | None,
        Model,
        zc.RenewLease,
    ],
    ids=str,
)
def test_id_that_lies_deeper_than_a_field_is_refused(kind: Any) -> None:
    with pytest.raises(TypeError, match=r"a LeaseId inside Deep\.inner would not be checked"):
        start(commands=make_dataclass("Deep", [("inner", kind)]) | zc.LeaseCommand)


def test_id_that_lies_deep_in_a_model_is_refused() -> None:
    deep = pydantic.create_model("Deep", inner=(list[zc.LeaseId], ...))
    with pytest.raises(TypeError, match=r"a LeaseId inside Deep\.inner would not be checked"):
        start(commands=deep | zc.LeaseCommand)


def test_id_that_is_a_whole_command_is_refused() -> None:
    with pytest.raises(TypeError, match="a LeaseId that is a whole command"):
        start(commands=zc.LeaseId | zc.LeaseCommand)


def test_raw_responses_are_refused() -> None:
    with pytest.raises(TypeError, match="response=bytes"):
        start(response=bytes)


def test_other_records_may_lie_deep_in_a_command() -> None:
    item = make_dataclass("Item", [("name", str)])
    start(commands=make_dataclass("Packed", [("lease", zc.LeaseId), ("items", list[item])]) | zc.LeaseCommand)
