"""The state of a plain state machine from before version 0.1.0."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator
from itertools import chain
from struct import Struct
from typing import Any, Final

from ... import node  # which imports its modules when they are used
from ..._encoding import cbor
from ..._encoding.plain import CBOR_DEPTH, Problem, Walk, unwrap, wrap
from ..._encoding.shapes import Shape, changes
from ...storage import FunctionStateMachine
from .._converter import Converter, OldState

_ONE_VALUE: Final = b"zstate\x00\x01"
"""Begins a state that is a single value in CBOR."""
_RECORDS: Final = b"zstate\x00\x02"
_RECORD_HEAD: Final = Struct("<cQ")
_UNTYPED: Final = [["any"]]
_LONG_MARKERS: Final = {
    b"tuple": b"t",
    b"dict": b"d",
    b"set": b"s",
    b"frozenset": b"z",
    b"int": b"i",
    b"float": b"f",
}
"""The markers that plain values had before toolkit level 1, and their successors."""
_SEQUENCE_MARKERS: Final = {"tuple": b"t", "set": b"s", "frozenset": b"z"}


class MachineConverter(Converter):
    """Converts the state of a function. A machine that writes its own chunks gets them back as they are."""

    def convert_state(self, old: OldState) -> Iterator[bytes]:
        """See :meth:`Converter.convert_state`."""
        application = self.application
        machine = application.make_machine()
        shapes = node.shapes_in(node.declaration_of(application, machine).schema)
        if "since" in shapes or application.version != old.version:
            raise ValueError(
                f"it is at version {old.version} of its application. Convert and restore it with an application of "
                "that version, without previous, and upgrade afterwards"
            )
        if old.files:
            raise ValueError("its snapshot has files, which a state machine can no longer add to one")
        if not isinstance(machine, FunctionStateMachine):
            return old.chunks

        data = b"".join(old.chunks)
        if data.startswith(_ONE_VALUE):
            data = _as_records(data.removeprefix(_ONE_VALUE), machine.state_shape, has_markers=old.toolkit_level > 0)
        elif old.shapes.get("state") is not None:
            _check_type(old.shapes["state"], machine.state_shape)
        machine.start_from(data)
        return machine.snapshot()


def _check_type(old: Shape, new: Shape) -> None:
    """Refuse a type that would read the records as other values, such as one with another default."""
    found = [each.sentence for each in changes(old, new, "state") if not each.compatible]
    if found:
        raise ValueError(f"{'; '.join(found)}. Convert it with the types that it had")


def _as_records(data: bytes, shape: Shape, *, has_markers: bool) -> bytes:
    """Encode a state that was saved as one value in the present form.

    :param has_markers: whether the value is a plain value of the present form. Otherwise a declared type was saved as
        bare CBOR, and a plain value with long markers.
    """
    value = cbor.loads(data, max_depth=CBOR_DEPTH)
    try:
        if has_markers:
            value = unwrap(value)
        elif shape == _UNTYPED:
            value = unwrap(_with_short_markers(value))
        body = cbor.dumps([_wire(value, shape, 0, "state")], canonical=False)
    except Problem as problem:
        raise ValueError(f"its state is not a plain value: {problem}") from problem
    return _RECORDS + _RECORD_HEAD.pack(b"*", len(body)) + body


def _with_short_markers(wire: Any) -> Any:
    if type(wire) is list:
        return [_with_short_markers(each) for each in wire]
    if type(wire) is dict:
        return {_LONG_MARKERS.get(key, key): _with_short_markers(item) for key, item in wire.items()}
    return wire


def _wire(value: Any, shape: Shape, position: int, path: str) -> Any:
    """Return the present wire form of a value of a declared type.

    The former one did not say which container a value was. Sets and tuples were lists, and so were most mappings, with
    a pair for each key. Only the type tells them apart.

    :param position: the node of ``shape`` that describes the value.
    """
    kind, *rest = shape[position]

    def inner(item: Any, at: int, step: str = "[]") -> Any:
        return _wire(item, shape, at, path + step)

    if kind == "optional":
        return None if value is None else inner(value, rest[0], "")
    if kind in ("union", "class") and type(value) is dict:
        nodes = rest[1] if kind == "union" else {name: at for name, (at, _default) in rest[0].items()}
        unknown = value.keys() - nodes.keys()
        if unknown:
            raise ValueError(f"{path} has {', '.join(sorted(map(str, unknown)))}, which its type lacks")
        return {name: inner(item, nodes[name], f".{name}") for name, item in value.items()}
    if kind in ("any", "union", "enum", "flag", "literal"):
        return wrap(value, 0, Walk())
    if kind == "custom":  # in a state, only a path has this kind
        if type(value) is str:
            return value
        raise ValueError(f"{path} was saved by a conversion of the application's own")

    if kind in ("dict", "Counter") and _is_mapping(value):
        pairs = value.items() if isinstance(value, dict) else value
        converted = [(inner(key, rest[0]), inner(item, rest[1])) for key, item in pairs]
        if kind == "dict" and all(type(key) is str for key, _ in converted):
            return dict(converted)
        return {b"d" if kind == "dict" else b"c": list(chain.from_iterable(converted))}

    if isinstance(value, list | tuple | set | frozenset | deque):
        if kind == "fixed tuple" and len(value) == len(rest):
            return {b"t": list(map(inner, value, rest))}
        if kind == "list":
            return [inner(each, rest[0]) for each in value]
        if kind == "deque":
            maxlen = value.maxlen if isinstance(value, deque) else None
            return {b"q": [maxlen, *(inner(each, rest[0]) for each in value)]}
        if kind in _SEQUENCE_MARKERS:
            return {_SEQUENCE_MARKERS[kind]: [inner(each, rest[0]) for each in value]}
    raise ValueError(f"{path} was saved as a {type(value).__name__}, which does not fit its type")


def _is_mapping(value: Any) -> bool:
    """Return whether a value is a dict, or a list of pairs."""
    if type(value) is list:
        return all(type(each) is list and len(each) == 2 for each in value)
    return isinstance(value, dict)
