"""Finds the source of an application's own modules by following its import statements.

Nothing is imported, and ``sys.modules`` is not searched: each program that runs a class must find the same modules.
"""

from __future__ import annotations

import ast
import csv
import inspect
import warnings
from collections.abc import Callable, Container, Iterator
from contextlib import suppress
from functools import lru_cache
from importlib.util import decode_source, resolve_name
from itertools import accumulate
from pathlib import Path
from types import ModuleType
from typing import Final

_TOOLKIT: Final = __name__.partition(".")[0]


def imported_sources(module: ModuleType) -> dict[str, str]:
    """Return the source of the modules that one imports, directly or not, by their names.

    Only those count that belong to its distribution, and are in the folder that has it or its top-level package. There
    are none for a module without a file, as in a frozen program.
    """
    # The loader also reads from an archive.
    path, read = getattr(module, "__file__", None), getattr(module.__loader__, "get_data", None)
    if path is None or read is None:
        return {}
    # A script has no spec, and imports from the folder of its real file.
    file = Path(path).absolute() if module.__spec__ else Path(path).resolve()
    start = module.__spec__.name if module.__spec__ else file.stem
    own_package, root = module.__spec__ and module.__spec__.parent, file.parent
    for _ in own_package.split(".") if own_package else ():
        root = root.parent
    is_own = _own_files(root, file.relative_to(root).as_posix())
    # The name of a script's file need not be that of a module.
    try:
        unread = list(_imported_names(decode_source(read(path)), own_package or "") - {start})
    except (SyntaxError, ValueError):  # it is compiled
        return {}
    sources, seen = {}, {start, *unread}
    while unread:
        name, star, _ = unread.pop().partition(".*")
        stem = name.replace(".", "/")
        for place, package in (f"{stem}/__init__.py", name), (f"{stem}.py", name.rpartition(".")[0]):
            if is_own(place):
                with suppress(OSError, SyntaxError, ValueError):  # it is no module, is elsewhere, or is no valid Python
                    sources[name] = decode_source(read(str(root / place)))
                    found = _imported_names(sources[name], package, bool(star) and name == package) - seen
                    seen |= found
                    unread += found
                    break
    return {name: sources[name] for name in sorted(sources)}


def _own_files(root: Path, own: str) -> Callable[[str], bool]:
    """Return a function that says whether a file is of the same distribution as ``own``. Paths are relative to root."""
    from importlib.metadata import distributions  # slow to import, and clients do not need it

    foreign: set[str] = set()
    for each in distributions(path=[str(root)]):
        files = {row[0] for row in csv.reader((each.read_text("RECORD") or "").splitlines()) if row}
        if own in files:
            return files.__contains__
        foreign |= files
    return lambda file: file not in foreign


@lru_cache(128)
def _imported_names(source: str, package: str, with_all: bool = False) -> frozenset[str]:
    """Return the full names that a module imports, other than those of the toolkit. Not all of them are modules.

    :param with_all: whether to add those in its ``__all__``, which ``import *`` imports from a package.
    """
    names: list[str] = []
    for node in _statements(_parse(source)):
        if isinstance(node, ast.Import):
            names += (each.name for each in node.names)
        elif isinstance(node, ast.ImportFrom):
            with suppress(ImportError):  # it has more dots than there are packages
                base = resolve_name("." * node.level + (node.module or ""), package)
                names += (f"{base}.{each.name}" for each in node.names)
        elif with_all and isinstance(node, ast.stmt) and ast.unparse(node).startswith("__all__"):
            names += (f"{package}.{each.value!s}" for each in ast.walk(node) if isinstance(each, ast.Constant))
    with_parents = (each for name in names for each in accumulate(name.split("."), "{}.{}".format))
    return frozenset(each for each in with_parents if each.partition(".")[0] != _TOOLKIT)


def _parse(source: str) -> ast.Module:
    """Parse without warnings, such as for an invalid escape, which ``-W error`` would turn into syntax errors."""
    # The filter matches nothing else. catch_warnings would affect the program's other threads.
    warnings.filterwarnings("ignore", module="<zconsensus>")
    return ast.parse(source, "<zconsensus>")


def syntax_of(function: object, names: Container[str]) -> Iterator[ast.AST]:
    """Yield the syntax of a function, unless it uses none of these names. Most do not, and parsing takes time."""
    function = inspect.unwrap(function) if inspect.isfunction(function) else None
    if inspect.isfunction(function) and any(each in names for each in function.__code__.co_names):
        with suppress(OSError, SyntaxError):
            yield from ast.walk(_parse("if True:\n" + inspect.getsource(function)))  # a method is indented


def _statements(tree: ast.AST) -> Iterator[ast.AST]:
    """Like ``ast.walk``, but several times faster, because it leaves out expressions."""
    nodes = [tree]
    while nodes:
        yield (node := nodes.pop())
        nodes += (each for each in ast.iter_child_nodes(node) if not isinstance(each, ast.expr))
