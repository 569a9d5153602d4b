"""``Replicated``, the base class of applications."""

from __future__ import annotations

import inspect
import re
from functools import cached_property
from typing import TYPE_CHECKING, Any, ClassVar, Final, Self

from .._encoding.raft_types import Describable
from .._util.addresses import name_rule
from ._definition import Definition, Keywords, check_fields, definition_of
from ._methods import Method
from ._running import Timers, running

if TYPE_CHECKING:
    from ..storage import ApplyContext

_RESERVED: Final = ("context", "timers", "db")
_ATTRIBUTE: Final = re.compile(r"(?!_keywords$|_abc_|migrations$)_?[a-z]\w*")
"""The name of what may be meant as a field, and not as a constant."""


class Replicated(Describable):
    """The base class of an application: a dataclass or an attrs class whose fields are the replicated state.

    Its methods with :func:`command` change the state, and those with :func:`query` read it. Methods and fields can be
    inherited. Every field needs a default, and one of the types that :func:`~zlayer_consensus.declare_raft_types`
    lists. Pass the class itself wherever an :class:`~zlayer_consensus.Application` is expected.

    The class takes keywords, as in ``class Seats(Replicated, name="seats")``. Subclasses do not inherit them.

    :param name: the name of the application; by default that of ``previous``, or else of the class. The log records it.
    :param version: its version, from 1 on. Every change of a command or of the fields needs a new one.
    :param previous: the class of an earlier version, which nodes run until all members have this one. The state is then
        converted: by the class method ``from_previous(old)`` if this class defines it, or else field by field. See
        :doc:`/upgrades`.
    :raises TypeError: for a mistake in the class. Some are found only when a node or a client is created for it.
    """

    __slots__ = ()
    _keywords: ClassVar[Keywords]

    def __init_subclass__(
        cls,
        *,
        name: str | None = None,
        version: int | None = None,
        previous: type[Replicated] | None = None,
        **others: Any,
    ) -> None:
        if others and cls.__mro__[cls.__mro__.index(Describable) + 1] is object:
            raise TypeError(
                f"{cls.__name__} has the unknown keyword {', '.join(others)}; there are name, version and previous"
            )
        super().__init_subclass__(**others)
        if "_keywords" in vars(cls):  # for slots, the class is made a second time, without its keywords
            return
        if name is not None and (rule := name_rule(name)):
            raise TypeError(f"the name of {cls.__name__} {rule}, not {name!r}")
        if previous is not None and Replicated not in getattr(previous, "__mro__", ()):
            raise TypeError(f"previous must be the class of an earlier version of {cls.__name__}, not {previous!r}")
        cls._keywords = Keywords(name, version, previous)
        annotated = inspect.get_annotations(cls)
        for attribute in (*vars(cls), *annotated) if not cls.__module__.startswith("zlayer_consensus.") else ():
            if problem := _problem_with(cls, attribute, attribute in annotated):
                raise TypeError(f"{cls.__name__}.{attribute} {problem}")

    @property
    def context(self) -> ApplyContext:
        """The entry that a command is running for. A command must not read any other clock.

        :raises RuntimeError: in a query, and on an instance that is not the state of a node.
        """
        context: ApplyContext = running(self, "context")
        return context

    @property
    def timers(self) -> Timers[Self]:
        """The timers, which a command can set and cancel.

        :raises RuntimeError: as for :attr:`context`.
        """
        timers: Timers[Self] = running(self, "timers")
        return timers

    def on_new_cluster(self) -> None:
        """Override this to change the state when a cluster was restored from a backup; see :ref:`new-cluster`.

        It runs like a command, before any other. Every exception stops the node.
        """

    @classmethod
    def _describe(cls) -> Definition:
        return definition_of(cls)

    @classmethod
    def _check(cls) -> None:
        """Refuse the mistakes that show only once the decorators of the class have run."""
        check_fields(cls)

    @classmethod
    def _last_version(cls) -> int:
        """Return the version of a class that names none."""
        return 1

    @classmethod
    def _make_machine(cls) -> Any:
        from ._machine import ObjectMachine  # a client does not need it

        return ObjectMachine(definition_of(cls))


def _problem_with(cls: type, name: str, is_annotated: bool) -> str:
    """Return what is wrong with an attribute in the body of a class, or an empty string."""
    value = vars(cls).get(name)
    inherited = next((vars(base)[name] for base in cls.__mro__[1:] if name in vars(base)), None)
    if name in _RESERVED and isinstance(inherited, property):
        return f"would hide self.{name}; choose another name"
    if isinstance(value, Method):
        if value.name != name:
            return f"is the function {value.name}; a decorator below this one has to use functools.wraps"
        if isinstance(inherited, Method) and type(value) is not type(inherited):
            return "cannot be a command in one class, and a query in another"
    elif isinstance(inherited, Method):
        return "overrides a command or a query, so it needs the same decorator"
    elif isinstance(getattr(value, "__wrapped__", None), Method):
        return "needs @command or @query as its first, outermost decorator"
    elif isinstance(value, cached_property):
        return "would store something that is not replicated; use a property"
    elif _ATTRIBUTE.fullmatch(name) and not (is_annotated or callable(value) or hasattr(value, "__get__")):
        return "needs an annotation to be a field of the state; write a constant in capitals"
    return ""
