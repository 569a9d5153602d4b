"""Reads annotations in the same way whether Python has evaluated them, keeps them as text, or defers them (3.14)."""

from __future__ import annotations

import builtins
import inspect
import sys
import typing
from collections.abc import Container, Mapping
from types import CellType, FunctionType
from typing import Any

from typing_extensions import Format, get_annotations

Variables = dict[Any, Any]
"""What each type variable stands for."""


def annotations_of(annotated: Any) -> dict[str, Any]:
    """Return the annotations of a function, or those in the body of a class. They may name what is not yet defined."""
    if sys.version_info >= (3, 14):
        from annotationlib import call_annotate_function

        annotate = getattr(annotated, "__annotate__", None)
        if isinstance(annotate, FunctionType) and "__classdict__" in annotate.__code__.co_freevars:
            # Deferred annotations are evaluated in the namespace of the finished class, where a method may have the
            # name of a type. So evaluate them with a namespace that lacks such methods.
            cells = list(annotate.__closure__ or ())
            position = annotate.__code__.co_freevars.index("__classdict__")
            cells[position] = CellType(_visible(cells[position].cell_contents, annotate.__globals__))
            scoped = FunctionType(annotate.__code__, annotate.__globals__, closure=tuple(cells))
            return call_annotate_function(scoped, Format.FORWARDREF)
    return get_annotations(annotated, format=Format.FORWARDREF)


def is_annotated_as(marker: object, hint: Any, owner: type) -> bool:
    """Return whether an annotation in a class is a marker such as ``ClassVar``, with or without an argument.

    The argument is not evaluated, since it may need names that only type checkers import.
    """
    if isinstance(hint, typing.ForwardRef):
        hint = hint.__forward_arg__
    if isinstance(hint, str):
        hint = _look_up(hint.partition("[")[0].strip("'\" "), owner)
    return hint is marker or typing.get_origin(hint) is marker


def _look_up(dotted_name: str, owner: type) -> object:
    """Return what a name means in the module of a class, or else in ``typing``; None if neither has it."""
    names = dotted_name.split(".")
    found: object = sys.modules.get(owner.__module__)
    for name in names:
        found = getattr(found, name, None)
    if found is None:  # it is imported in a function, or only for type checkers
        return vars(typing).get(names[-1])
    return found


def hints_of_method(function: Any, owner: type, names: Container[str]) -> dict[str, Any]:
    """Return the types of some parameters of a method; ``return`` names that of the result.

    :raises NameError: if one is not defined.
    """
    return _resolved(function, owner, inspect.unwrap(function).__globals__, names)


def hints_of_fields(kind: Any, names: Container[str]) -> dict[str, Any]:
    """Return the types of some attributes of a class or of a ``Class[X]``, without type variables.

    :raises NameError: if one is not defined.
    """
    hints = {}
    variables = variables_of(kind)
    for base in reversed((typing.get_origin(kind) or kind).__mro__):
        module = getattr(sys.modules.get(base.__module__), "__dict__", {})
        for name, hint in _resolved(base, base, module, names).items():
            hints[name] = bound(hint, variables[base])
    return hints


def _resolved(annotated: Any, owner: type, module: dict[str, Any], names: Container[str]) -> dict[str, Any]:
    wanted = {name: each for name, each in annotations_of(annotated).items() if name in names}
    if not wanted:
        return {}

    scope = _visible(vars(owner), module)
    if not _is_global(owner.__name__, module):  # a class in a function can refer to itself, too
        scope.setdefault(owner.__name__, owner)
    for generic in (owner, annotated):
        for parameter in getattr(generic, "__type_params__", ()):
            scope[parameter.__name__] = parameter

    # get_type_hints evaluates all annotations of an object, and others may need names that only type checkers import.
    holder = type(owner.__name__, (), {"__annotations__": wanted})
    return typing.get_type_hints(holder, module, scope, include_extras=True)


def _visible(attributes: Mapping[str, Any], module: Mapping[str, Any]) -> dict[str, Any]:
    """Return the attributes of a class that its annotations see. A method called ``list`` must not hide that type."""
    return {name: each for name, each in attributes.items() if _is_type(each) or not _is_global(name, module)}


def _is_type(value: object) -> bool:
    return issubclass(type(value), type) or typing.get_origin(value) is not None


def _is_global(name: str, module: Mapping[str, Any]) -> bool:
    return name in module or hasattr(builtins, name)


def variables_of(kind: Any) -> dict[type, Variables]:
    """Return what the type variables stand for in a class or a ``Class[X]``, and in each of its bases.

    The result has an entry for each class, because several of them may use the same variable with different meanings.
    """
    origin = typing.get_origin(kind) or kind
    own = dict(zip(getattr(origin, "__parameters__", ()), typing.get_args(kind), strict=False))
    subscripted_bases = {typing.get_origin(each): each for each in vars(origin).get("__orig_bases__", ())}

    found = {origin: own}
    for base in origin.__bases__:
        if base in subscripted_bases and base not in (typing.Generic, typing.Protocol):
            inherited = variables_of(bound(subscripted_bases[base], own))
        else:
            inherited = variables_of(base)
        for ancestor, variables in inherited.items():
            found[ancestor] = found.get(ancestor) or variables
    return found


def first_argument(base: Any, generic: Any, owner: type) -> Any:
    """Return the ``T`` of a class or a ``Class[X]`` that is derived from ``generic[T]``; ``Any`` if it is not given.

    A name in quotes is looked up in the module of the class that gives it.

    :param owner: the class that gives the ``X``. The result may contain its type variables.
    :raises NameError: if a name is not defined. Any other exception is possible, too, since the text is evaluated.
    """
    origin, arguments = _origin_and_arguments(base)
    if not (isinstance(origin, type) and issubclass(origin, generic)):
        return Any

    hint: Any = Any
    if origin is generic:
        hint = vars(generic)["__parameters__"][0]
    for inner in vars(origin).get("__orig_bases__", origin.__bases__):
        if hint is Any:
            hint = first_argument(inner, generic, origin)

    # The other arguments are not evaluated, since they may need names that only type checkers import.
    needed = (hint,) if isinstance(hint, typing.TypeVar) else getattr(hint, "__parameters__", ())
    given = zip(getattr(origin, "__parameters__", ()), arguments, strict=False)
    return bound(hint, {variable: _evaluated(each, owner) for variable, each in given if variable in needed})


def _origin_and_arguments(kind: Any) -> tuple[Any, tuple[Any, ...]]:
    """Split a ``Class[X]``. For a model of pydantic, that is a subclass, which ``typing`` does not take apart."""
    of_model = getattr(kind, "__pydantic_generic_metadata__", {})
    if of_model.get("origin"):
        return of_model["origin"], of_model["args"]
    return typing.get_origin(kind) or kind, typing.get_args(kind)


def _evaluated(hint: Any, owner: type) -> Any:
    """Return a type that is named in the list of bases of a class, with the names in quotes resolved."""
    module = getattr(sys.modules.get(owner.__module__), "__dict__", {})
    scope = {each.__name__: each for each in (owner, *getattr(owner, "__type_params__", ()))}
    holder = type(owner.__name__, (), {"__annotations__": {"hint": hint}})
    return typing.get_type_hints(holder, module, scope, include_extras=True)["hint"]


def bound(hint: Any, variables: Variables) -> Any:
    """Return an annotation with its type variables replaced; by ``Any`` if they are not given."""
    if isinstance(hint, typing.TypeVar):
        return variables.get(hint, Any)
    if not typing.get_origin(hint):
        return hint
    parameters = getattr(hint, "__parameters__", ())
    if not parameters:
        return hint
    return hint[tuple(variables.get(each, Any) for each in parameters)]
