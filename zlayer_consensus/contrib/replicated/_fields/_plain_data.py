"""Reads stored values by their recorded shapes, as plain dicts and lists. That runs no code of the application."""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from typing import Any, Final

from ...._encoding.plain import CONTAINERS, MAPPINGS, FieldProxy, make_container, open_container, unwrap, unwrap_pairs
from ...._encoding.shapes import Shape
from ._store import loads

KINDS: Final = {kind.__name__: kind for kind in CONTAINERS}
_default = lru_cache(1024)(loads)
"""Returns the wire form of a recorded default, which most items leave out."""


class HashableObject(dict[str, Any], FieldProxy):
    """An object that is a key, or a member of a set."""

    def __hash__(self) -> int:  # type: ignore[override]
        return hash(frozenset(self.items()))

    def _real_copy(self) -> Any:
        return dict(self)


def without_class(shape: Shape, at: int, wire: Any, make_object: Callable[[Any], Any] = dict) -> Any:
    """Read without the class: an object is a dict with all its attributes, and a member of an enum is its value."""
    if type(wire) not in (dict, list):
        return wire
    kind, *rest = shape[at]
    if kind == "class":
        return make_object(
            {
                name: without_class(shape, node, wire[name] if name in wire else _default(default), make_object)
                for name, (node, default) in rest[0].items()
            }
        )
    if kind == "optional":
        return without_class(shape, rest[0], wire, make_object)
    if kind == "union" and type(wire) is dict:
        tag = next(iter(wire))
        if tag in rest[1]:
            return make_object({tag: without_class(shape, rest[1][tag], wire[tag], make_object)})
    if kind not in KINDS and kind != "fixed tuple":
        return unwrap(wire)
    container, items, maxlen = open_container(wire)
    if container in MAPPINGS:
        pairs = unwrap_pairs(
            items,
            lambda key: without_class(shape, rest[0], key, HashableObject),
            lambda item: without_class(shape, rest[1], item),
        )
        return make_container(container, pairs)
    make_object = HashableObject if container in (set, frozenset) else make_object
    values = [
        without_class(shape, rest[position % len(rest)], item, make_object) for position, item in enumerate(items)
    ]
    return make_container(container, values, maxlen)
