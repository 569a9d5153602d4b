"""The bytes of commands, snapshots and digests never change, whichever path converts a value.

Members of two versions compare digests, and a session recognises a repeated command by its bytes.
"""

import datetime as dt
import hashlib
import math
from collections import Counter, deque
from dataclasses import dataclass
from decimal import Decimal
from typing import Any
from uuid import UUID

import pytest

from zlayer_consensus import ConversionError, FunctionStateMachine, declare_raft_types


@dataclass
class Rich:
    id: UUID
    at: dt.datetime
    price: Decimal | None
    weight: float


@dataclass
class Tree:
    below: "Tree | None"
    items: list[int]

    def __post_init__(self) -> None:
        assert len(self.items) < 100


INTS = list(range(-3000, 3000))
FLOATS = [each / 7 for each in INTS]
TEXTS = [f"item {each}" for each in INTS]
ROWS = [{"name": f"é {n}", "count": n, "price": n / 7, "note": None, "sold": n % 2 == 0} for n in range(900)]
DAY = dt.datetime(2026, 1, 1, tzinfo=dt.UTC)

VALUES: dict[str, tuple[Any, Any]] = {
    "ints": (list[int], INTS),
    "ints at the limits": (list[int], [*INTS, -(1 << 63), (1 << 64) - 1]),
    "ints beyond the limits": (list[int], [-(1 << 63) - 1, *INTS, 1 << 64]),
    "floats": (list[float], [-0.0, *FLOATS]),
    "floats with an int and infinity": (list[float], [1, *FLOATS, math.inf]),
    "texts": (list[str], TEXTS),
    "long and foreign texts": (list[str], ["x" * 256] * 900 + ["é"] * 900),
    "optional ints": (list[int | None], [*INTS, None]),
    "ints and bools": (list[int | bool], [*INTS, True]),
    "tuple": (tuple[int, ...], tuple(INTS)),
    "deque": (deque[float], deque(FLOATS, 9000)),
    "set": (set[str], set(TEXTS)),
    "short lists": (list[list[int]], [INTS[:length] for length in range(100)]),
    "dict of ints": (dict[str, int], dict(zip(TEXTS, INTS, strict=True))),
    "dict by ints": (dict[int, float], dict(zip(INTS, FLOATS, strict=True))),
    "counter": (Counter[str], Counter(TEXTS)),
    "records": (list[Rich], [Rich(UUID(int=n), DAY + dt.timedelta(n), Decimal(n) / 8, n / 3) for n in range(900)]),
    "constructors": (Tree, Tree(Tree(Tree(None, INTS[:50]), []), [1])),
    "rows": (list[Any], ROWS),
    "plain": (Any, {"a": INTS, "b": (FLOATS, TEXTS), "c": [{"d": DAY, "e": [1, 1.0, True]}]}),
}

RECORDED: dict[str, tuple[str, str, str]] = {
    "ints": ("ccfe36a68959", "0f21efc3f3c3", "a84df37ff3ec"),
    "ints at the limits": ("53da54663fdb", "dc6d1769a3ee", "aab21986c0f1"),
    "ints beyond the limits": ("a689c2f4c0de", "2baef334361f", "41e555600c34"),
    "floats": ("ed98c86c03df", "257fff4affe6", "f365465f43df"),
    "floats with an int and infinity": ("0aa61bf5fdf0", "c93e4aa4291a", "27c1d5334e9c"),
    "texts": ("b52559d0f831", "592e517f3d18", "9ace60ca74ad"),
    "long and foreign texts": ("035c53842a3b", "644ce7eccb4e", "a568e467f749"),
    "optional ints": ("9dc9d4724849", "77603f5ea30a", "62440c8cf347"),
    "ints and bools": ("362ad8776a0e", "f55c41234efe", "5606c107eff0"),
    "tuple": ("2064e60c6abb", "9b4c0eb70d48", "1ebe78decf14"),
    "deque": ("65fa437bc1a3", "1c52296c3a85", "1f836e07e075"),
    "set": ("44c96dd137e0", "72876d7ba7f9", "6eba0ed9a6a1"),
    "short lists": ("14e35d3342c1", "9f78d12d2740", "2869cd3edecf"),
    "dict of ints": ("54897f4f06f2", "03dd39a2dd7c", "3644d3407934"),
    "dict by ints": ("cbf7eae68f8e", "74c89f22e3a5", "54d1cf181834"),
    "counter": ("431c8094de3c", "51c322a1bfb5", "62da069399a1"),
    "records": ("bbe2c40ce4d5", "3e7d6f5944e0", "a6e68dae2761"),
    "constructors": ("893b5c6c32ec", "5fdd72a9112b", "90501625128b"),
    "rows": ("01a9a4eda812", "2940fb57599b", "f73eb4be087c"),
    "plain": ("abd6fb3408a0", "cb358dc63a92", "c4183f231521"),
}
"""The fingerprints of the command, the snapshot and the digest, as version 0.10.0 has computed them."""


def machine_of(kind: Any, *values: Any) -> FunctionStateMachine:
    return FunctionStateMachine(list(values), list.append, state_type=None if kind is Any else list[kind])


def fingerprints(kind: Any, value: Any) -> tuple[str, ...]:
    machine = machine_of(kind, value)
    command = declare_raft_types(kind).encode_request(value)
    encodings = (command, b"".join(machine.snapshot()), b"".join(machine.digest_steps()))
    return tuple(hashlib.sha256(each).hexdigest()[:12] for each in encodings)


@pytest.mark.parametrize("name", VALUES)
def test_value_has_the_recorded_bytes(name: str) -> None:
    assert fingerprints(*VALUES[name]) == RECORDED[name]


@pytest.mark.parametrize("name", VALUES)
def test_value_comes_back_from_a_command_and_from_a_snapshot(name: str) -> None:
    kind, value = VALUES[name]
    types = declare_raft_types(kind)
    command = types.decode_request(types.encode_request(value))
    machine = machine_of(kind)
    machine.start_from(b"".join(machine_of(kind, value).snapshot()))

    for copy in (command, machine.state[0]):
        assert copy == value
        assert fingerprints(kind, copy) == RECORDED[name]


@pytest.mark.parametrize(
    ("kind", "good", "bad"), [(int, 1, True), (int, 1, 1.0), (float, 0.5, "a"), (str, "a", "\ud800")]
)
def test_one_wrong_item_among_many_is_refused_with_its_position(kind: Any, good: Any, bad: Any) -> None:
    items = [good] * 5000 + [bad] + [good] * 20
    with pytest.raises(ConversionError, match=r"\[5000\]"):
        declare_raft_types(list[kind]).encode_request(items)
    with pytest.raises(ConversionError, match=r"\[5000\]"):
        list(machine_of(list[kind], items).snapshot())


def test_list_of_one_wrong_type_is_refused_in_both_directions() -> None:
    numbers = declare_raft_types(list[int])
    with pytest.raises(ConversionError, match="expected int, got str"):
        numbers.encode_request(TEXTS)
    with pytest.raises(ConversionError, match="expected int, got str"):
        numbers.decode_request(declare_raft_types(list[str]).encode_request(TEXTS))
