"""What a state machine does with a state of every shape: captures, snapshots, digests and loads. No node runs."""

from __future__ import annotations

import asyncio
import gc
import pickle
from collections.abc import AsyncIterator, Callable
from functools import partial
from hashlib import sha256
from typing import Any, NamedTuple

from zlayer_consensus import FunctionStateMachine

from ._inputs import SHAPES, value_of
from ._processes import own
from ._rows import Plan, Row, Rows

_Work = Callable[[], object]


class _Feature(NamedTuple):
    """Two functions that prepare the work to measure: ours for a machine, and the baseline's for its value."""

    ours: Callable[[FunctionStateMachine], _Work]
    plain: Callable[[Any], _Work]
    explanation: str


_FEATURES = {
    "pause for a snapshot": _Feature(
        lambda machine: partial(_capture, machine, checks=True),
        lambda value: partial(pickle.dumps, value),
        "pickle.dumps",
    ),
    "snapshot": _Feature(
        lambda machine: partial(_snapshot, machine),
        lambda value: partial(pickle.dumps, value),
        "pickle.dumps",
    ),
    "digest": _Feature(
        lambda machine: partial(_digest, machine),
        lambda value: lambda: sha256(pickle.dumps(value)),
        "pickle.dumps + SHA-256",
    ),
    "load": _Feature(
        lambda machine: partial(_load, machine.fresh(), _snapshot(machine)),
        lambda value: partial(pickle.loads, pickle.dumps(value)),
        "pickle.loads",
    ),
}


def rows(plan: Plan) -> Rows:
    """Yield the rows."""
    for shape in SHAPES:
        for size in plan.sizes(1000, 10_000):
            for name, feature in _FEATURES.items():
                ours = partial(_time_of, feature, shape, size, plan.seed)
                baseline = partial(_baseline, feature, shape, size, plan.seed)
                explanation = f"the same without data + {feature.explanation}"
                yield Row(name, "state machine", f"{size:,} {shape}", ours, baseline, explanation)


def _machine(shape: str, *values: Any) -> FunctionStateMachine:
    return FunctionStateMachine(list(values), list.append, state_type=list[SHAPES[shape].kind])


def _time_of(feature: _Feature, shape: str, size: int, seed: int) -> float:
    return _without_collector(feature.ours(_machine(shape, value_of(shape, size, seed))))


def _baseline(feature: _Feature, shape: str, size: int, seed: int) -> float:
    empty = _without_collector(feature.ours(_machine(shape)))
    return empty + _without_collector(feature.plain(value_of(shape, size, seed)))


def _without_collector(function: _Work) -> float:
    """Return the processor time of a function without the garbage collector, which the daemon holds back, too."""
    gc.disable()
    try:
        first = own(function)
        is_short = first < 0.01
        return min(first, own(function, 3)) if is_short else first
    finally:
        gc.enable()


def _capture(machine: FunctionStateMachine, *, checks: bool) -> Any:
    capture = machine.capture(checks=checks)
    list(capture.take())
    return capture


def _snapshot(machine: FunctionStateMachine) -> list[bytes]:
    return list(filter(None, machine.snapshot_steps(_capture(machine, checks=True))))


def _load(machine: FunctionStateMachine, chunks: list[bytes]) -> None:
    async def stored() -> AsyncIterator[bytes]:
        for chunk in chunks:
            yield chunk

    asyncio.run(machine.restore(stored()))


def _digest(machine: FunctionStateMachine) -> bytes:
    return b"".join(machine.digest_steps(_capture(machine, checks=False)))
