"""Hashes the code of a class, so that a node notices a change without a new version."""

from __future__ import annotations

import ast
import inspect
import re
import sys
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from enum import Enum
from hashlib import sha256
from types import CodeType, FunctionType
from typing import Any, Final

from .._encoding.plain import PlainCodec
from ..errors import ConversionError
from ._methods import Method, QueryMethod

_IRRELEVANT: Final = ("_keywords", "__repr__", "__str__", "__annotate__", "__annotate_func__")
_MAX_DEPTH: Final = 8
"""A constant may contain itself."""
_CONSTANTS: Final = PlainCodec("constant")
_HASH_BYTES: Final = 8


def code_of(cls: type, fields: list[str]) -> dict[str, bytes] | None:
    """Return a hash for each method and each constant; None if a source is not available.

    A query counts only if such a method uses it. Comments, docstrings, formatting, annotations and the names of the
    classes do not count.
    """
    own = [each for each in cls.__mro__[:-1] if not each.__module__.startswith(("zlayer_consensus.", "typing", "abc"))]
    attributes = {name for each in own for name in vars(each)} - {*fields, *_IRRELEVANT}
    values = {name: [(each, vars(each)[name]) for each in own if name in vars(each)] for name in attributes}
    unused = {name for name in attributes if isinstance(values[name][0][1], QueryMethod)}
    pending, hashes = sorted(attributes - unused), {}
    while pending:
        name, essentials = pending.pop(), _Essentials({each.__name__ for each in own})
        try:
            text = b"\0".join(_parts(name, values[name], essentials))
        except (OSError, SyntaxError):
            return None
        # Adding an attribute changes a method that has failed for lack of it.
        used = essentials.used & attributes
        if text:
            hashes[name] = sha256(text + repr(sorted(used)).encode()).digest()[:_HASH_BYTES]
        pending, unused = [*pending, *(used & unused)], unused - used
    return hashes


def _parts(name: str, values: list[tuple[type, Any]], essentials: _Essentials) -> Iterator[bytes]:
    """Yield what an attribute consists of. An overridden one counts if the one above it uses ``super``."""
    for owner, value in values:
        functions = _functions_in(value)
        if name.startswith("__") and name.endswith("__"):  # libraries generate most of these
            path = getattr(sys.modules.get(owner.__module__), "__file__", None)
            yield from (_tree_of(each, essentials) for each in functions if each.__code__.co_filename == path)
        else:
            yield from _contents(value, owner, essentials, _MAX_DEPTH)
        if not any("super" in each.__code__.co_names for each in functions):
            return


def _contents(value: Any, owner: type, essentials: _Essentials, depth: int) -> Iterator[bytes]:
    """Yield what a method or a constant consists of. An object of an unknown kind yields nothing."""
    items: Iterable[Any] = ()
    if functions := _functions_in(value):
        yield from (_tree_of(each, essentials) for each in functions)
    elif isinstance(value, Enum):
        items = value.name, value.value
    elif isinstance(value, re.Pattern):
        items = value.pattern, value.flags
    elif isinstance(value, range):
        items = value.start, value.stop, value.step
    elif isinstance(value, Mapping):
        items = value.items()
    elif isinstance(value, list | tuple):
        items = value
    elif isinstance(value, type) and value.__qualname__.startswith(f"{owner.__qualname__}."):
        items = [each for each in vars(value).items() if not each[0].startswith("_")]
    else:
        with suppress(ConversionError):
            yield _CONSTANTS.encode(value)
    for each in items if depth else ():
        yield from (b"(", *_contents(each, owner, essentials, depth - 1), b")")


def _functions_in(value: Any) -> list[FunctionType]:
    """Return the functions of a method or a property, without their decorators."""
    if isinstance(value, property):
        candidates = [value.fget, value.fset, value.fdel]
    else:
        candidates = [value.function if isinstance(value, Method) else getattr(value, "__func__", value)]
    functions = [inspect.unwrap(each) for each in candidates if callable(each) and not isinstance(each, type)]
    return [each for each in functions if inspect.isfunction(each)]


def _tree_of(function: FunctionType, essentials: _Essentials) -> bytes:
    if function.__code__.co_name == "<lambda>":  # its lines may be no statement
        return repr((function.__code__.co_code, _literals(function.__code__), function.__code__.co_names)).encode()
    source = inspect.getsource(function)
    tree = ast.parse(f"if 1:\n{source}" if source[0].isspace() else source)
    definition = next(each for each in ast.walk(tree) if isinstance(each, ast.FunctionDef | ast.AsyncFunctionDef))
    return ast.dump(essentials.visit(definition)).encode()


def _literals(code: CodeType) -> list[object]:
    """Return the constants of some code, without those whose text differs between processes."""
    return [each for each in code.co_consts if not isinstance(each, CodeType | frozenset)]


class _Essentials(ast.NodeTransformer):
    """Removes from a syntax tree what does not affect a command."""

    def __init__(self, classes: set[str]) -> None:
        self._classes = classes
        self.used: set[str] = set()
        """The attributes of the instance or the class that the visited code names."""

    def visit_Attribute(self, node: ast.Attribute) -> ast.AST:
        if ast.unparse(node.value) in {"self", "cls", "super()", "type(self)", *self._classes}:
            self.used.add(node.attr)
        return self.generic_visit(node)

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
