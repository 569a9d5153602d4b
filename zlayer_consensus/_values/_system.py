"""The questions that the toolkit asks about a class. Each class system answers them in its own module."""

from __future__ import annotations

import dataclasses
import inspect
import types
from abc import ABC, abstractmethod
from collections.abc import Callable
from functools import cached_property
from typing import Any, Final, NamedTuple, get_origin

from .annotations import hints_of_fields

MISSING: Final[Any] = dataclasses.MISSING
HOW_TO_DERIVE: Final = (
    "A value is exactly its fields, and is decoded without its constructor. If this follows from other fields, make it "
    "a @property. Otherwise make it an ordinary field with a type annotation. For an index, use such a field that "
    "holds keys; existing data lacks it, so it needs a migration that fills it"
)
"""The advice for anything that an instance keeps beside its ordinary fields."""

Maker = Callable[[dict[str, Any]], Any]


class DeclaredField(NamedTuple):
    """A field as its class declares it.

    :param argument: the name by which the constructor takes it.
    :param kind: its type, unless :meth:`ClassSystem.hints` has that.
    :param default, factory: :data:`MISSING` if it has none. A factory takes no arguments.
    :param init: whether the constructor takes it.
    :param is_compared: whether it counts for ``==``.
    """

    name: str
    argument: str
    kind: Any = Any
    default: Any = MISSING
    factory: Any = MISSING
    init: bool = True
    is_compared: bool = True


_TUPLE_FIELD: Final = type(vars(DeclaredField)["name"])
"""The type of the descriptor for a field of a named tuple."""


class MoreThanFields(TypeError):
    """An instance would be more than its fields. The text begins with the name of the attribute."""


class ClassSystem(ABC):
    """A way to declare a class with fields.

    A system has to define the abstract methods. The other members suit a class whose fields are ordinary attributes.
    """

    decorator = ""
    """How advice names the decorator without which a subclass cannot add a field."""
    factory_syntax = ""
    """What follows the declaration of a field in advice, if a factory makes its default."""
    is_container = False
    """Whether the fields are the items of a built-in container. Then a subclass cannot add one."""
    copies_defaults = False
    """Whether each instance gets its own copy of a mutable default."""
    own_attributes: tuple[str, ...] = ()
    """The mutable class attributes that the library adds, apart from those with reserved names."""
    copy_hooks: tuple[types.CodeType, ...] = ()
    """The code of methods such as ``__getstate__`` that the library adds, and that only save and restore the fields."""

    @abstractmethod
    def owns(self, kind: Any) -> bool:
        """Return whether a class is of this system."""

    @abstractmethod
    def names(self, kind: Any) -> list[str]:
        """Return the names of the fields. This raises nothing, also for a class that cannot be encoded."""

    @abstractmethod
    def fields(self, kind: Any) -> list[DeclaredField]:
        """Return the fields, in the order of their declaration."""

    @abstractmethod
    def is_frozen(self, kind: Any) -> bool:
        """Return whether the fields of an instance cannot be set."""

    def declares_fields(self, kind: Any) -> bool:
        """Return whether the body of any class declares fields of this system. Inherited ones do not count."""
        return self.owns(kind)

    def only_stores(self, _kind: Any) -> bool:
        """Return True if the constructor need not run as a check, because it only stores its arguments."""
        return False

    def compares_fields(self, _kind: Any) -> bool:
        """Return True if instances are certain to be equal exactly if all their fields are."""
        return False

    def hints(self, kind: Any) -> dict[str, Any]:
        """Return the resolved annotations of the fields of a class, or of a ``Class[X]``."""
        return hints_of_fields(kind, self.names(get_origin(kind) or kind))

    def check(self, kind: Any) -> None:
        """Refuse a class that keeps something outside its fields, or that runs code when one is read or set.

        :raises TypeError: if it does.
        """
        self._check_attributes(kind)
        if kind.__new__ is not object.__new__:
            try:
                _new_of(kind)(kind)
            except TypeError:
                raise TypeError("only fields are saved, so what its built-in base class holds would be lost") from None

    def _check_attributes(self, kind: Any) -> None:
        for each in self.fields(kind):
            if not each.init:
                advice = f"{HOW_TO_DERIVE}. To keep it out of the positional arguments, write kw_only=True"
                raise MoreThanFields(f"{each.name} has init=False. {advice}")

        names = self.names(kind)
        for name, attribute in attributes_of(kind).items():
            construct = _forbidden_construct(name, attribute, is_field=name in names)
            if construct:
                raise MoreThanFields(f"{name} is {construct}. {HOW_TO_DERIVE}")

        if inspect.isfunction(kind.__getattribute__):
            raise TypeError("with __getattribute__, its fields need not be what it stores; remove that method")

    def maker(self, kind: Any) -> Maker:
        """Return a function that makes an instance from all its fields, as unpickling does: without the constructor."""
        names = self.names(kind)
        new = _new_of(kind)
        # The two do the same for an ordinary class, for which setattr is much faster.
        store = setattr if kind.__setattr__ is object.__setattr__ else object.__setattr__

        def make(fields: dict[str, Any]) -> Any:
            made = new(kind)
            for name in names:
                store(made, name, fields[name])
            return made

        return make


def _forbidden_construct(name: str, attribute: Any, *, is_field: bool) -> str:
    """Describe a class attribute with which an instance would be more than its fields; else return an empty text."""
    # isinstance would ask for __class__, and so wake a lazy object, such as the settings of a web framework.
    kind = type(attribute)
    is_slot = kind is types.MemberDescriptorType
    if is_field:
        only_stores = is_slot or kind is _TUPLE_FIELD
        if hasattr(kind, "__set__") and not only_stores:
            return "a field with a descriptor"
    elif issubclass(kind, cached_property):
        return "a cached_property"
    elif is_slot and not is_reserved(name):
        return f"a slot of {attribute.__objclass__.__name__}, but not a field"
    return ""


def _new_of(kind: Any) -> Any:
    """Return the built-in ``__new__`` for a class. A result may contain an exception."""
    return BaseException.__new__ if issubclass(kind, BaseException) else object.__new__


def attributes_of(kind: type) -> dict[str, Any]:
    """Return the class attributes that the instances of a class see."""
    return {name: each for base in reversed(kind.__mro__) for name, each in vars(base).items()}


def is_compared_by_identity(kind: Any) -> bool:
    """Return whether it matters which instance of a class a program has, even if their fields are equal."""
    return kind.__eq__ is object.__eq__ or kind.__hash__ is object.__hash__


def is_reserved(name: str) -> bool:
    """Return whether the language reserves the name of an attribute, as it does ``__orig_class__``."""
    return name.startswith("__") and name.endswith("__")
