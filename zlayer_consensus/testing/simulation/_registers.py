"""The default scenario: a plain state machine with a few registers, which is used as an embedding program would use it.

Its commands, results and refusals have classes, and it has a ``check_command``. Beside the ordinary clients, callers
propose commands in bursts, and cancel calls.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import Any

from ..._encoding.raft_types import Command, declare_raft_types
from ...errors import DomainError
from ...node import Application
from ...storage import FunctionStateMachine
from ..linearizability import CasRegister
from ._checks._checker import Violation
from ._plans._actions import Action, Propose, Read, Record
from ._plans._plan import Plan
from ._plans._scenario import Scenario

_RESERVED = "reserved"
"""The register that ``check_command`` lets nobody write."""
_LARGE_BYTES = (30, 300, 3000)


@dataclass
class Registers:
    """The state. ``revision`` counts the changes, so that it reveals one that is lost or repeated."""

    values: dict[str, str] = field(default_factory=dict)
    revision: int = 0


@dataclass(frozen=True)
class Changed:
    """The result of a command that has changed a register."""

    revision: int


@dataclass(frozen=True)
class Differs:
    """The result of a :class:`Swap` that has found another value."""

    value: str | None


@dataclass
class NoValue(DomainError):
    """The register is empty."""

    key: str


@dataclass(frozen=True)
class Write(Command[Changed]):
    """Sets a register."""

    key: str
    value: str


@dataclass(frozen=True)
class Swap(Command[Changed | Differs]):
    """Sets a register if it has the value ``old``."""

    key: str
    old: str | None
    value: str


@dataclass(frozen=True)
class Clear(Command[Changed]):
    """Empties a register, or is refused with :class:`NoValue`. ``tag`` makes the command differ from all others."""

    key: str
    tag: str


@dataclass(frozen=True)
class Exchange(Command[str | None]):
    """Sets a register, and returns its former value. Version 2 adds this command."""

    key: str
    value: str


_Command = Write | Swap | Clear | Exchange


def _apply(state: Registers, command: _Command) -> Changed | Differs | str | None:
    former = state.values.get(command.key)
    if isinstance(command, Swap) and former != command.old:
        return Differs(former)

    if isinstance(command, Clear):
        if former is None:
            raise NoValue(command.key)
        del state.values[command.key]
    else:
        state.values[command.key] = command.value
    state.revision += 1

    if isinstance(command, Exchange):
        return former
    return Changed(state.revision)


def _check_command(state: Registers, command: _Command, quota_bytes: int) -> None:
    if command.key == _RESERVED:
        raise DomainError("reserved", "nobody may write this register")


def _command_version(command: _Command) -> int:
    return 2 if isinstance(command, Exchange) else 1


def _application(version: int) -> Application[Any, Any, Any]:
    return Application(
        lambda: FunctionStateMachine(Registers(), _apply),
        name="registers",
        types=declare_raft_types(_Command, refusals=NoValue),
        check_command=_check_command,
        version=version,
        command_version=_command_version,
    )


class RegistersScenario(Scenario):
    """The registers, with clients that build on earlier results and follow the settings of the run."""

    def __init__(self) -> None:
        super().__init__(
            _application(1),
            upgrade_to=_application(2),
            commands=_Clients(keys=1, value_bytes=0, upgrades=False).next,
            read=lambda state: state,
            model=CasRegister(),
        )

    def plan(self, seed: int) -> Plan:
        """Draw a plan, which has an upgrade only by chance: it is one fault among many."""
        return Plan.draw(seed).with_callers()

    def actions(self, plan: Plan, version: Callable[[], int]) -> Callable[[Random, int], Action]:
        """See :meth:`Scenario.actions`."""
        return _Clients(keys=plan.knobs.keys, value_bytes=plan.knobs.value_bytes, upgrades=plan.upgrades).next


class _Clients:
    """All clients. They share what they have seen of the registers, and base their next actions on it.

    :param keys: how many registers they use.
    :param value_bytes: the minimum size of a value.
    :param upgrades: whether they use the command of version 2, too.
    """

    def __init__(self, *, keys: int, value_bytes: int, upgrades: bool) -> None:
        self._keys = [f"k{number}" for number in range(keys)]
        self._value_bytes = value_bytes
        self._known: dict[str, str | None] = {}
        self._count = 0
        self._large: float | None = None
        """The share of values that are larger than necessary; None until the first client draws it."""
        self._weights: dict[Callable[[Random, str, int], Action], int] = {
            self._write: 38,
            self._swap: 20,
            self._clear: 10,
            self._write_reserved: 4,
            self._exchange: 25 if upgrades else 0,
            self._read: 24,
            self._read_all: 4,
        }

    def next(self, random: Random, client: int) -> Action:
        """Return the next action of a client."""
        [make] = random.choices(list(self._weights), list(self._weights.values()))
        return make(random, random.choice(self._keys), client)

    def _tag(self, client: int) -> str:
        self._count += 1
        return f"{client}.{self._count} "

    def _value(self, random: Random, client: int) -> str:
        """Return a value that no other command writes."""
        if self._large is None:
            self._large = random.choice((0.02, 0.1, 0.6))

        size = self._value_bytes
        if random.random() < self._large:
            size = max(size, random.choice(_LARGE_BYTES))
        return self._tag(client).ljust(size, "-")

    # Commands

    def _write(self, random: Random, key: str, client: int) -> Action:
        value = self._value(random, client)
        return Propose(Write(key, value), "write", (Record("write", key, value),))

    def _exchange(self, random: Random, key: str, client: int) -> Action:
        value = self._value(random, client)
        return Propose(Exchange(key, value), "exchange", (Record("write", key, value),))

    def _clear(self, random: Random, key: str, client: int) -> Action:
        return Propose(Clear(key, self._tag(client)), "clear", (Record("write", key, None),), frees_space=True)

    def _swap(self, random: Random, key: str, client: int) -> Action:
        old = self._known.get(key)
        value = self._value(random, client)

        def results(result: Changed | Differs) -> Sequence[bool]:
            return [isinstance(result, Changed)]

        def seen(result: Changed | Differs) -> None:
            self._known[key] = result.value if isinstance(result, Differs) else value

        return Propose(Swap(key, old, value), "swap", (Record("cas", key, (old, value)),), results, seen)

    def _write_reserved(self, random: Random, key: str, client: int) -> Action:
        command = Write(_RESERVED, self._tag(client))

        def seen(result: Changed) -> None:
            raise Violation("check_command", f"{command} was applied, although check_command refuses it in any state")

        return Propose(command, "reserved write", seen=seen)

    # Reads

    def _read(self, random: Random, key: str, client: int) -> Action:
        def seen(value: str | None) -> None:
            self._known[key] = value

        return Read(lambda state: state.values.get(key), "read", (Record("read", key),), seen=seen)

    def _read_all(self, random: Random, key: str, client: int) -> Action:
        def results(values: dict[str, str]) -> Sequence[str | None]:
            return [values.get(each) for each in self._keys]

        records = tuple(Record("read", each) for each in self._keys)
        return Read(lambda state: dict(state.values), "read of all", records, results)
