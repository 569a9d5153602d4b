"""Runs the constructors of the instances in a value that comes in, as a check. The value itself is never changed."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from ..plain import Problem, Walk, dumps, safe_repr
from ._forms import NO_VALUE, Record, type_name

_EXCERPT = 80
"""How many characters of a value an error shows."""


def check_constructors(walk: Walk) -> None:
    """Raise a problem unless the constructors accept the instances that a walk has written, and change no field.

    Each constructor runs once if they do, and the work does not grow with the depth at which instances are nested.
    """
    try:
        for record, value, contained in _outermost(walk):
            _check(record, value, walk, with_contained=contained > 0)
    except Problem:
        # Nested instances share one copy, so an outer one may have got the blame for a change that an inner one has
        # made in place. With a copy for each, the first that fails is the culprit.
        if len(walk.constructed) > 1:
            for record, value, _ in walk.constructed:
                _check(record, value, walk, with_contained=False)
        raise


def _outermost(walk: Walk) -> Iterator[tuple[Record, Any, int]]:
    """Yield those of a walk's instances that no other one contains."""
    position = len(walk.constructed) - 1
    while position >= 0:
        record, value, contained = walk.constructed[position]
        yield record, value, contained
        position -= 1 + contained


def _check(record: Record, value: Any, walk: Walk, *, with_contained: bool) -> None:
    """Check an instance. Its constructor gets decoded copies, so it sees what other members will see.

    :param with_contained: whether to check the instances in these copies, too.
    """
    wires = {}
    arguments = _fields_of(record, value)
    for name, item in arguments.items():
        form = record.fields[name].form
        if not form.is_simple(item):
            wires[name] = _wire_of(record, value, name, walk.derived())
            arguments[name] = form.read(wires[name])

    if with_contained:
        in_copies = walk.derived()
        for name in wires:
            record.fields[name].form.write(arguments[name], 0, in_copies)
        for inner_record, inner, _ in in_copies.constructed:
            # A change in place shows in the comparison of the outer instance.
            _compare(inner_record, inner, inner_record.construct(_fields_of(inner_record, inner)), {}, walk)

    _compare(record, value, record.construct(arguments), wires, walk)


def _compare(record: Record, value: Any, again: Any, wires: dict[str, Any], walk: Walk) -> None:
    """Raise a problem unless the instance that the constructor has made has the same fields as ``value``.

    :param wires: the wire form of those fields of ``value`` of which the constructor has got a copy.
    """
    culprit = f"the constructor of {type_name(record.kind)}"
    names = [name for name in record.fields if name in wires or _is_replaced(value, again, name)]
    try:
        record.check_attributes([again])
        wires_again = {name: _wire_of(record, again, name, walk.derived()) for name in names}
    except Problem as problem:
        raise Problem(f"after {culprit}, {problem.at(type_name(record.kind))}") from None

    for name in names:
        wire = wires[name] if name in wires else _wire_of(record, value, name, walk.derived())
        if dumps(wire) != dumps(wires_again[name]):
            change = f"from {_excerpt(getattr(value, name))} to {_excerpt(getattr(again, name))}"
            raise Problem(f"{culprit} would change {name} {change}")


def _is_replaced(value: Any, again: Any, name: str) -> bool:
    return getattr(again, name, NO_VALUE) is not getattr(value, name)


def _fields_of(record: Record, value: Any) -> dict[str, Any]:
    return {name: getattr(value, name) for name in record.fields}


def _wire_of(record: Record, value: Any, name: str, walk: Walk) -> Any:
    try:
        return record.fields[name].form.write(getattr(value, name), 0, walk)
    except Problem as problem:
        raise problem.inside(f".{name}") from problem.__cause__
    except AttributeError as error:
        raise Problem(str(error)).inside(f".{name}") from error


def _excerpt(value: Any) -> str:
    text = safe_repr(value)
    return text if len(text) <= _EXCERPT else text[:_EXCERPT] + "..."
