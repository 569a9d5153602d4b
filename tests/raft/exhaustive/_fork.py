"""Copy a core, and compute a key that two cores share only if they will behave the same.

Both walk everything that a core holds, by type, so that a field that is added later is copied and compared too. An
unknown type is an error. ``_LEFT_OUT`` and ``_state_key`` say what the key omits, and why.
"""

from __future__ import annotations

import dataclasses
import enum
from collections import deque
from collections.abc import Callable, Iterable
from functools import cache, partial
from operator import attrgetter
from types import CellType, FunctionType, MethodType
from typing import Any

from msgspec.structs import astuple

from zlayer_consensus.raft import Effects, Entry, EntryKind, HardState, LogId, Membership, Message, RaftCore
from zlayer_consensus.raft._log import LogView
from zlayer_consensus.raft._state import State

__all__ = ["NOW", "core_key", "fork"]

NOW = 0.0
"""The clock never advances. A timer is made due by setting it to this time."""

_SCALARS = frozenset({type, type(None), bool, int, float, str, bytes, Entry, EntryKind, HardState, LogId})
_SHAREABLE: set[type] = {*_SCALARS, frozenset}
"""Immutable types. Frozen dataclasses are added when they are first seen."""
_SHARED = {"config", "random", "out"}
_LEFT_OUT: dict[type, set[str]] = {
    # These are the same in all states, or can be derived from the rest. The last three are compared separately.
    State: {*_SHARED, "now", "_reported", "_next_seq", "_issued", "_gated"},
    # Byte counts matter only to snapshots and to trimming the cache, which is never full here.
    LogView: {"_appended_bytes", "_marks", "_tail_bytes", "_cache_bytes"},
}


def fork(core: RaftCore) -> RaftCore:
    """Return a core that is independent of ``core`` and equal to it."""
    new = object.__new__(RaftCore)
    new._s = state = State.__new__(State)
    for name, value in core._s.__dict__.items():
        state.__dict__[name] = value if type(value) in _SHAREABLE or name in _SHARED else _copy(value, state)
    state.out = Effects()
    return new


def _copies(values: Iterable[Any], state: State) -> list[Any]:
    return [value if type(value) in _SHAREABLE else _copy(value, state) for value in values]


def _copy(value: Any, state: State) -> Any:
    kind: type = type(value)
    if kind in _SHAREABLE:
        return value
    if kind is list:
        return _copies(value, state)
    if kind in (set, deque, tuple):
        return kind(_copies(value, state))
    if kind is dict:
        return dict(zip(value, _copies(value.values(), state), strict=True))
    if kind is State:
        return state
    if kind is FunctionType:
        cells = tuple(CellType(_copy(cell.cell_contents, state)) for cell in value.__closure__ or ())
        return FunctionType(value.__code__, value.__globals__, value.__name__, value.__defaults__, cells)
    if kind is MethodType:
        return MethodType(value.__func__, _copy(value.__self__, state))
    if kind is partial:
        return partial(_copy(value.func, state), *_copies(value.args, state))
    if _is_frozen(value):
        _SHAREABLE.add(kind)
        return value
    if dataclasses.is_dataclass(value):
        return kind(*_copies(_parts(kind)(value)[1:], state))
    if kind is LogView:
        new = object.__new__(kind)
        new.__dict__.update(zip(value.__dict__, _copies(value.__dict__.values(), state), strict=True))
        return new
    raise TypeError(f"a core holds a {kind.__name__}, and how to copy it is not known")


def _is_frozen(value: Any) -> bool:
    """Return whether a value is immutable, as all named tuples in a core are."""
    return isinstance(value, enum.Enum | tuple | Message) or (
        dataclasses.is_dataclass(value) and bool(value.__dataclass_params__.frozen)  # type: ignore[union-attr]
    )


@cache
def _parts(kind: type) -> Callable[[Any], tuple[Any, ...]]:
    """Return a function that splits a dataclass into its type and its fields."""
    return attrgetter("__class__", *(field.name for field in dataclasses.fields(kind)))


def core_key(core: RaftCore) -> Any:
    """Return a hashable key of everything that determines the future behavior of ``core``."""
    return _state_key(core._s)


def _state_key(s: State) -> Any:
    """Return the fields of a state, normalized where differences cannot matter.

    Sequence numbers of writes are only compared with each other, so they are made relative to the next one.
    """
    if s.now != NOW:
        raise ValueError(f"time has passed in a core: {s.now}")
    issued = tuple((w.seq - s._next_seq, w.last, w.at, w.hard_state, w.keeps) for w in s._issued)
    gated = tuple((each.seq - s._next_seq, _key(each.action)) for each in s._gated)
    return (_attributes(s, _LEFT_OUT[State]), issued, gated)


def _attributes(value: Any, left_out: set[str]) -> tuple[Any, ...]:
    """Return the keys of an object's attributes, which all objects of a type have in one order."""
    return _keys([item for name, item in value.__dict__.items() if name not in left_out])


def _keys(values: Iterable[Any]) -> tuple[Any, ...]:
    return tuple([value if type(value) in _SCALARS else _key(value) for value in values])


def _key(value: Any) -> Any:
    kind: type = type(value)
    if kind in _SCALARS:
        return value
    if isinstance(value, enum.Enum):
        return value.value
    if kind is Membership:
        return _membership_key(value)
    if kind in (set, frozenset):
        return frozenset(value)
    if kind is dict:
        return (_keys(value), _keys(value.values()))
    if kind in (list, deque) or isinstance(value, tuple):
        return _keys(value)
    if kind is State:
        return "this member"
    if isinstance(value, FunctionType | MethodType | partial):
        return _call_key(value)
    if isinstance(value, Message):
        return (kind, *_keys(astuple(value)))
    if dataclasses.is_dataclass(value):
        return _keys(_parts(kind)(value))
    if kind is LogView:
        return _attributes(value, _LEFT_OUT[kind])
    raise TypeError(f"a core holds a {kind.__name__}, and how to compare it is not known")


def _membership_key(value: Membership) -> bytes:
    known = _MEMBERSHIPS.get(id(value))
    if known is None:
        if len(_MEMBERSHIPS) > 50_000:
            _MEMBERSHIPS.clear()
        known = _MEMBERSHIPS[id(value)] = (value, value.encode())
    return known[1]


_MEMBERSHIPS: dict[int, tuple[Membership, bytes]] = {}
"""Encoded forms by identity; the value is kept, so that its identity is not used again."""


def _call_key(call: Callable[..., Any]) -> Any:
    if isinstance(call, partial):
        return (_key(call.func), *_keys(call.args))
    if isinstance(call, MethodType):
        return (call.__func__.__qualname__, _key(call.__self__))
    assert isinstance(call, FunctionType)
    return (call.__code__, *(_key(cell.cell_contents) for cell in call.__closure__ or ()))
