"""Kinds of histories for the tests of the linearizability checker, each with a brute-force checker to compare with."""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Any

from tests.kits.linearizability import Choose, Do, PlainStore, StringRegister, choose_register, choose_string, orders
from zlayer_consensus.testing.linearizability import CasRegister, Model, Operation

INFINITY = float("inf")


class Kind:
    """A store with its operations and its model."""

    name: str

    def setting(self, *, values: int = 0) -> tuple[Do, Choose, Model]:
        """Return a new store's operation function, a generator of operations, and the model of one key."""
        raise NotImplementedError

    def brute_force(self, operations: Sequence[Operation], state: Any = None) -> bool:
        """Return whether any order explains all results. This shares no logic with the real checker.

        :param state: the state of the model at the start, unless that is the initial one.
        """
        raise NotImplementedError

    def model_across_keys(self) -> Model:
        """Return the model with its rules between keys, if it has any."""
        return self.setting()[2]

    def distort(self, rng: random.Random, operations: list[Operation]) -> None:
        """Corrupt one operation: give it the result of another, or a different time."""
        completed = [each for each in operations if not each.unknown]
        each = rng.choice(completed)
        others = [other for other in completed if other.function == each.function]
        if rng.random() < 0.7:
            each.result = self.wrong_result(rng, others)
        else:
            shift = rng.choice([-4, 4])
            each.call_time += shift
            each.return_time += shift

    def wrong_result(self, rng: random.Random, others: list[Operation]) -> Any:
        return rng.choice(others).result


class _Register(Kind):
    name = "register"

    def setting(self, *, values: int = 0) -> tuple[Do, Choose, Model]:
        return PlainStore(None).do, choose_register(values), CasRegister()

    def brute_force(self, operations: Sequence[Operation], state: Any = None) -> bool:
        first = None if state is None else state[0]
        return any(_explain(order, 0, first) for order in orders(operations))


class _String(Kind):
    name = "string"

    def setting(self, *, values: int = 0) -> tuple[Do, Choose, Model]:
        return PlainStore("").do, choose_string, StringRegister()

    def brute_force(self, operations: Sequence[Operation], state: Any = None) -> bool:
        first = "" if state is None else state
        return any(_explain(order, 0, first) for order in orders(operations))


REGISTER = _Register()
STRING = _String()


def _explain(order: list[Operation], at: int, value: Any) -> bool:
    if at == len(order):
        return True
    each = order[at]
    function, argument = each.function, each.argument
    if function in ("read", "get"):
        if not each.unknown and each.result != value:
            return False
    elif function == "cas":
        if not each.unknown and (value == argument[0]) != each.result:
            return False
        if value == argument[0]:
            value = argument[1]
    else:
        value = value + argument if function == "append" else argument
    return _explain(order, at + 1, value)


def without_index(operations: list[Operation]) -> list[Operation]:
    for each in operations:
        each.index = None
    return operations
