"""Notices that a function changes a container of its module or of a class.

``docs/internals/heuristics.rst`` has the limits.
"""

from __future__ import annotations

import gc
from collections import deque
from collections.abc import Iterator
from operator import is_
from types import FrameType

_CONTAINERS = (dict, list, set, deque)


class NamedContainers:
    """The containers that a function names, with the items that they have when it is called.

    None of the application's code runs here. So classes are asked for with ``type``, which a proxy cannot override,
    and items come from the garbage collector and are compared by identity.
    """

    def __init__(self, frame: FrameType) -> None:
        self.frame = frame
        self._saved = [(name, each, gc.get_referents(each)) for name, each in _named_by(frame)]

    def first_changed(self) -> str:
        """Return the name of a container that has other items now; empty if there is none."""
        for name, container, saved in self._saved:
            items = gc.get_referents(container)
            if len(items) != len(saved) or not all(map(is_, items, saved)):
                return name
        return ""


def _named_by(frame: FrameType) -> Iterator[tuple[str, object]]:
    """Yield each container of a function's module, or of a class in it, whose name occurs in the function."""
    classes = [each for each in frame.f_globals.values() if issubclass(type(each), type)]
    namespaces = [("", frame.f_globals), *((f"{each.__name__}.", vars(each)) for each in classes)]
    for prefix, namespace in namespaces:
        for name in frame.f_code.co_names:
            value = namespace.get(name)
            if issubclass(type(value), _CONTAINERS):
                yield prefix + name, value
