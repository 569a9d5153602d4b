"""Hashes the code of a class, so that a node notices a change without a new version."""

from __future__ import annotations

import ast
import inspect
from collections.abc import Iterator
from contextlib import suppress
from hashlib import sha256
from types import FunctionType
from typing import Any, Final

from .._encoding.plain import PlainCodec
from ..errors import ConversionError
from ._methods import Method, QueryMethod

_NOT_HASHED: Final = ("from_previous", "migrations")
"""A corrected release of the same version may change these."""
_CONSTANTS: Final = PlainCodec("constant")
_HASH_BYTES: Final = 8


def code_of(cls: type, fields: list[str]) -> dict[str, bytes] | None:
    """Return a hash for each method and each constant; None if a source is not available.

    A query counts only if such a method uses it. Comments, docstrings, formatting, annotations and the names of the
    classes do not count.
    """
    own = [each for each in cls.__mro__[:-1] if not each.__module__.startswith(("zlayer_consensus.", "typing", "abc"))]
    names = {each.__name__ for each in own}
    attributes = {name for each in own for name in vars(each)} - {*fields, *_NOT_HASHED}
    values = {name: [vars(each)[name] for each in own if name in vars(each)] for name in attributes}
    unused = {name for name in attributes if isinstance(values[name][0], QueryMethod)}
    pending, hashes = sorted(attributes - unused), {}
    while pending:
        name = pending.pop()
        try:
            text = b"\0".join(_parts(name, values[name], names))
        except (OSError, SyntaxError):
            return None
        if text:
            hashes[name] = sha256(text).digest()[:_HASH_BYTES]
        used = {each for each in unused if f"attr={each!r}".encode() in text}
        pending, unused = [*pending, *used], unused - used
    return hashes


def _parts(name: str, values: list[Any], classes: set[str]) -> Iterator[bytes]:
    """Yield what an attribute consists of. An overridden one counts if the one above it uses ``super``."""
    for value in values:
        functions = _functions_in(value)
        if not functions and not name.startswith("__") and name != "_keywords":
            with suppress(ConversionError):
                yield _CONSTANTS.encode(value)
        yield from (_tree_of(each, classes).encode() for each in functions)
        if not any("super" in each.__code__.co_names for each in functions):
            return


def _functions_in(value: Any) -> list[FunctionType]:
    """Return the functions of a method or a property, without those that a library has generated."""
    if isinstance(value, property):
        candidates = [value.fget, value.fset, value.fdel]
    else:
        candidates = [value.function if isinstance(value, Method) else getattr(value, "__func__", value)]
    functions = [inspect.unwrap(each) for each in candidates if inspect.isfunction(each)]
    return [each for each in functions if not each.__name__.startswith("__") or each.__name__.endswith("post_init__")]


def _tree_of(function: FunctionType, classes: set[str]) -> str:
    source = inspect.getsource(function)
    tree = ast.parse(f"if 1:\n{source}" if source[0].isspace() else source)
    return ast.dump(_Essentials(classes).visit(next(each for each in ast.walk(tree) if isinstance(each, _FUNCTIONS))))


_FUNCTIONS: Final = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)


class _Essentials(ast.NodeTransformer):
    """Removes from a syntax tree what does not affect a command."""

    def __init__(self, classes: set[str]) -> None:
        self._classes = classes

    def visit_FunctionDef(self, node: ast.FunctionDef) -> ast.AST:
        node.returns = None
        node.decorator_list = [each for each in node.decorator_list if not _is_command(each)]
        return self.generic_visit(node)

    def visit_arg(self, node: ast.arg) -> ast.AST:
        return ast.arg(node.arg)

    def visit_AnnAssign(self, node: ast.AnnAssign) -> ast.AST | None:
        return node.value and self.generic_visit(ast.Assign([node.target], node.value))

    def visit_Expr(self, node: ast.Expr) -> ast.AST | None:
        return None if isinstance(node.value, ast.Constant) else self.generic_visit(node)

    def visit_Name(self, node: ast.Name) -> ast.AST:
        return ast.Name("__class__", node.ctx) if node.id in self._classes else node


def _is_command(decorator: ast.expr) -> bool:
    return ast.unparse(getattr(decorator, "func", decorator)).rpartition(".")[2] == "command"
