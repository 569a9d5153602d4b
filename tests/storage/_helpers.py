"""Generated states, and helpers to restore and compare them."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

from hypothesis import strategies as st

from zlayer_consensus.storage import FunctionStateMachine
from zlayer_consensus.testing._contracts._state_machine import restore_snapshot
from zlayer_consensus.testing.crashes._logs import outcome

hashable = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats(allow_nan=False)
    | st.text(st.characters(exclude_categories=["Cs"]))
    | st.binary(),
    lambda inner: st.lists(inner, max_size=3).map(tuple) | st.frozensets(inner, max_size=3),
    max_leaves=5,
)
states = st.recursive(
    hashable,
    lambda inner: st.lists(inner) | st.dictionaries(hashable, inner) | st.sets(hashable) | st.lists(inner).map(tuple),
    max_leaves=15,
)


def restored(machine: FunctionStateMachine, chunks: Iterator[bytes]) -> FunctionStateMachine:
    outcome(restore_snapshot(machine, chunks))
    return machine


def describe(value: Any) -> Any:
    """Return something that is equal only for values of equal types and order."""
    kind = type(value).__name__
    if isinstance(value, list | tuple):
        return kind, [describe(item) for item in value]
    if isinstance(value, set | frozenset):
        return kind, sorted(repr(describe(item)) for item in value)
    if isinstance(value, dict):
        return kind, [(describe(key), describe(item)) for key, item in value.items()]
    return kind, repr(value) if isinstance(value, float) and not math.isnan(value) else value
