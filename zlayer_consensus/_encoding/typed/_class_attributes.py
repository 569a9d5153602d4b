"""Refuses a class attribute that looks like a part of the state, but is no field and so would never be saved."""

from __future__ import annotations

import ast
import inspect
import sys
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Container, Iterable, Iterator
from pathlib import PurePath
from textwrap import indent
from typing import Final

from ..annotations import annotations_of
from ..models import is_model
from ._declared import field_names
from ._forms import Form, Record, forms_in, type_name

_CONTAINERS: Final = (list, dict, set, defaultdict, OrderedDict, Counter)
_OWN_SCOPES: Final = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda, ast.ClassDef)
_LIBRARY_DIRECTORIES: Final = frozenset(("site-packages", "dist-packages"))


def check_class_attributes(form: Form, application: Iterable[object]) -> None:
    """Refuse a list, dict or set without an annotation, as in ``jobs = []``, in any class that a form contains.

    :param application: some classes or functions of the application. Their packages do not count as libraries, even if
        they are installed like one.
    :raises TypeError: if there is one, unless its name is in capitals, or a library defines it.
    """
    own_packages = {_package_of(each) for each in application}
    for inner in forms_in(form):
        if not isinstance(inner, Record):
            continue
        for owner, name in _containers_without_annotation(inner.kind):
            if _is_constant(owner, name) or _is_of_library(inner.kind, owner, name, own_packages):
                continue
            raise TypeError(
                f"{type_name(owner)}.{_as_written(owner, name)} has no annotation, so it is no field: all instances "
                "share it, and a restart loses what it holds. If it is not a part of the state, annotate it with "
                "ClassVar, which changes no saved data. Otherwise make it a field with an annotation and a default "
                "factory, which needs a new version of the application. If members are running, read its contents at "
                "each of them before you restart any"
            )


def _containers_without_annotation(kind: type) -> Iterator[tuple[type, str]]:
    """Yield the name of each such attribute that instances see, after the class that has it."""
    declared = set(field_names(kind))
    for base in kind.__mro__:
        declared.update(annotations_of(base))

    for base in kind.__mro__:
        for name, value in vars(base).items():
            if name not in declared and type(value) in _CONTAINERS:
                yield base, name
        declared.update(vars(base))  # these hide the attributes of later bases


def _is_constant(owner: type, name: str) -> bool:
    return _as_written(owner, name).isupper()


def _as_written(owner: type, name: str) -> str:
    """Return a name without the prefix that Python gives to one that begins with two underscores."""
    prefix = f"_{owner.__name__.lstrip('_')}"
    return name.removeprefix(prefix) if name.startswith(f"{prefix}__") else name


def _is_of_library(kind: type, owner: type, name: str, own_packages: Container[str]) -> bool:
    """Return whether an attribute belongs to Python or to a library, or overrides one that does."""
    if name.startswith("__") and name.endswith("__"):
        return True
    if name == "_field_defaults" and issubclass(kind, tuple):
        return True
    if name == "model_config" and is_model(kind):
        return True

    for base in kind.__mro__:
        if name in vars(base) and _is_installed(base) and _package_of(base) not in own_packages:
            return True
    return _is_generated(owner, name)


def _is_generated(owner: type, name: str) -> bool:
    """Return whether a decorator or a metaclass has added an attribute, as far as the source of its class shows."""
    try:
        source = inspect.getsource(owner)
        # A nested class is indented. Removing that would fail if a string has a line that is indented less.
        module = ast.parse(f"if True:\n{indent(source, ' ')}")
    except (OSError, TypeError, SyntaxError):
        return False

    definitions = [node for node in ast.walk(module) if isinstance(node, ast.ClassDef)]
    if not definitions:  # the file has changed since it was imported
        return False
    definition = definitions[0]

    # An attribute that the methods use may hold a part of the state, wherever it was assigned.
    used = {node.attr for node in ast.walk(definition) if isinstance(node, ast.Attribute)}
    assigned = set(_assigned_in(definition))
    return _as_written(owner, name) not in used | assigned


def _assigned_in(parent: ast.AST) -> Iterator[str]:
    """Yield the names that the body of a class assigns to, without those in its methods and nested classes."""
    for node in ast.iter_child_nodes(parent):
        if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            yield node.id
        elif not isinstance(node, _OWN_SCOPES):
            yield from _assigned_in(node)


def _is_installed(kind: type) -> bool:
    path = getattr(sys.modules.get(kind.__module__), "__file__", None) or ""
    return not _LIBRARY_DIRECTORIES.isdisjoint(PurePath(path).parts)


def _package_of(defined: object) -> str:
    module = getattr(defined, "__module__", None) or ""
    return module.partition(".")[0]
