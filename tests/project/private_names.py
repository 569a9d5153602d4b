"""``python -m tests.project.private_names``: finds private names of Twisted, Klein and treq, for ``make lint``.

ruff's rule for private members sees neither overrides, nor inherited attributes, nor names in strings.

Only names with a leading underscore are found. The product also relies on undocumented behaviour behind other names,
which ``docs/internals/twisted.rst`` lists.
"""

from __future__ import annotations

import ast
import inspect
import re
import sys
from collections.abc import Iterator, Mapping
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any

from tests import ROOT

_LIBRARIES = ("twisted", "klein", "treq")
_PRIVATE = re.compile(r"_[A-Za-z]\w*")
_CAMEL_CASE = re.compile(r"_[a-z]+[A-Z]\w*")
_NAMED_TUPLE_MEMBERS = frozenset({"_asdict", "_fields", "_make", "_replace"})
_USES_NODE_INTERNALS = "zlayer_consensus.testing._node_internals"
"""This module uses the node's private names, some of which Twisted also has. It handles no Twisted objects."""
_USES_AIOQUIC_INTERNALS = "zlayer_consensus.network.quic._aioquic"
"""This module uses aioquic's private names, some of which Twisted also has."""
_DEFINITION = re.compile(r"(?:def |class |self\.|^ *)(_[A-Za-z]\w*) *[(:=]", re.MULTILINE)


@cache
def _library_names() -> frozenset[str]:
    """Return the private names that the libraries define anywhere."""
    roots = [Path(inspect.getfile(import_module(name))).parent for name in _LIBRARIES]
    paths = [path for root in roots for path in root.rglob("*.py") if "test" not in path.relative_to(root).parts]
    return frozenset(name for path in paths for name in _DEFINITION.findall(path.read_text(encoding="utf-8")))


@cache
def _names_of(ancestor: type) -> frozenset[str]:
    if ancestor.__module__.partition(".")[0] not in _LIBRARIES:
        return frozenset()
    try:
        source = inspect.getsource(ancestor)
    except OSError:  # the class was made at run time
        source = ""
    return frozenset({*filter(_PRIVATE.fullmatch, vars(ancestor)), *_DEFINITION.findall(source)})


def _inherited(definition: ast.ClassDef, namespace: Mapping[str, Any]) -> frozenset[str]:
    """Return the private names that a class inherits from the libraries; all of them if a base is not known."""
    names: set[str] = set()
    for base in definition.bases:
        try:
            found = eval(ast.unparse(base.value if isinstance(base, ast.Subscript) else base), dict(namespace))
        except NameError:
            return _library_names()
        names.update(*map(_names_of, getattr(found, "__mro__", ())))
    return frozenset(names)


def _is_own(owner: ast.expr) -> bool:
    return ast.unparse(owner) in ("self", "cls", "super()")


def _members(definition: ast.ClassDef) -> Iterator[tuple[int, str]]:
    """Yield the names that a class defines, or uses on itself."""
    for node in definition.body:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            yield node.lineno, node.name
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            yield node.lineno, ast.unparse(node.targets[0] if isinstance(node, ast.Assign) else node.target)
    for each in ast.walk(definition):
        if isinstance(each, ast.Attribute) and _is_own(each.value):
            yield each.lineno, each.attr


def private_names(source: str, namespace: Mapping[str, Any]) -> list[tuple[int, str]]:
    """Return line and name of each private name of the libraries in a module.

    :param namespace: the module's globals, in which its base classes are looked up.
    """
    nodes = list(ast.walk(ast.parse(source)))
    classes = [node for node in nodes if isinstance(node, ast.ClassDef)]
    foreign = _library_names() - _NAMED_TUPLE_MEMBERS - {name for each in classes for _, name in _members(each)}
    found = set()
    for each in classes:
        inherited = _inherited(each, namespace)
        found |= {(line, name) for line, name in _members(each) if name in inherited}
    for node in nodes:
        if isinstance(node, ast.Attribute) and node.attr in foreign:
            found.add((node.lineno, node.attr))
        elif isinstance(node, ast.Call) and ast.unparse(node.func) in ("getattr", "hasattr", "setattr"):
            if (name := ast.unparse(node.args[1]).strip("'")) in foreign:
                found.add((node.lineno, name))
        elif isinstance(node, ast.Constant) and node.value in foreign and _CAMEL_CASE.fullmatch(str(node.value)):
            found.add((node.lineno, str(node.value)))
        elif isinstance(node, ast.Import | ast.ImportFrom) and not getattr(node, "level", 0):
            for alias in node.names:
                path = f"{getattr(node, 'module', '')}.{alias.name}".removeprefix(".")
                if path.partition(".")[0] in _LIBRARIES and any(map(_PRIVATE.fullmatch, path.split("."))):
                    found.add((node.lineno, path))
    return sorted(found)


def main() -> int:
    """Print what was found in the product, and return the exit code."""
    lines = []
    for path in sorted((ROOT / "zlayer_consensus").rglob("*.py")):
        relative = path.relative_to(ROOT)
        module = ".".join(relative.with_suffix("").parts).removesuffix(".__init__")
        if module in (_USES_NODE_INTERNALS, _USES_AIOQUIC_INTERNALS):
            continue
        namespace = {} if path.stem == "__main__" else vars(import_module(module))
        for line, name in private_names(path.read_text(encoding="utf-8"), namespace):
            lines.append(f"{relative}:{line}: {name} is private to Twisted, Klein or treq; if it is ours, rename it\n")
    sys.stdout.writelines(lines)
    return 1 if lines else 0


if __name__ == "__main__":
    sys.exit(main())
