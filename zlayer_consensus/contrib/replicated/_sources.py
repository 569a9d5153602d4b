"""Finds the source of an application's own modules by following its import statements.

Nothing is imported, and ``sys.modules`` is not searched: each program that runs a class must find the same modules.
"""

from __future__ import annotations

import ast
import builtins
import csv
import inspect
import sys
import traceback
import warnings
from collections.abc import Callable, Container, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from hashlib import sha256
from importlib.util import decode_source, resolve_name
from itertools import accumulate
from pathlib import Path
from tokenize import TokenError
from typing import Any, Final, NamedTuple

_TOOLKIT: Final = __name__.partition(".")[0]
_STANDARD_LIBRARY: Final = Path(inspect.__file__).parent


class Source(NamedTuple):
    """What is known about the source of a class.

    :param hash: covers the names of the class and its bases, their modules, and what these import.
    :param missing: the names of the classes whose source was not found.
    """

    hash: bytes
    missing: tuple[str, ...]


def source_of(cls: type) -> Source:
    """Read the source of a class. Call this while it is being defined, because a deploy may replace the files later."""
    modules = {base: _globals_of(base.__module__) for base in cls.__mro__}
    bases = [base for base in cls.__mro__ if not _is_of_library(base, modules[base])]
    sources = {name: _sources_of(each) for name, each in {base.__module__: modules[base] for base in bases}.items()}
    text = " ".join(base.__qualname__ for base in bases) + "".join(map("".join, sources.values()))
    missing = [base.__qualname__ for base in dict.fromkeys([cls, *bases]) if not sources.get(base.__module__)]
    return Source(sha256(text.encode()).digest(), tuple(missing))


def _globals_of(module: str) -> Mapping[str, Any]:
    """Return the variables of a module. A ``.tac`` file has no name, and is only found among the running ones."""
    running = (frame.f_globals for frame, _ in traceback.walk_stack(None))
    imported = getattr(sys.modules.get(module), "__dict__", {})
    return next((each for each in running if each.get("__name__", "builtins") == module), imported)


def _is_of_library(base: type, module: Mapping[str, Any]) -> bool:
    """Return whether a class belongs to Python or the toolkit. A module of the application may be named like one."""
    package = base.__module__.partition(".")[0]
    if package in ("builtins", "__main__"):
        return getattr(builtins, base.__name__, None) is base
    is_in_library = Path(module.get("__file__") or _STANDARD_LIBRARY).is_relative_to(_STANDARD_LIBRARY)
    return package == _TOOLKIT or (package in sys.stdlib_module_names and is_in_library)


def _sources_of(module: Mapping[str, Any]) -> list[str]:
    """Return the source of a module, and then that of the modules that it imports, directly or not.

    Only those count that belong to its distribution, and are in the folder that has it or its top-level package. The
    list is empty for a module without source, as in a frozen program.
    """
    path = module.get("__file__") or ""
    spec = module.get("__spec__")
    # The loader also reads from an archive.
    read = getattr(module.get("__loader__"), "get_data", lambda name: Path(name).read_bytes())
    own_package = (spec and spec.parent) or ""
    try:
        source = decode_source(read(path)).removesuffix("\n") + "\n"
        names = _imported_names(source, own_package)
    except (OSError, SyntaxError, ValueError):  # it has no file, or is compiled
        return []
    # A script has no spec, and imports from the folder of its real file, whose name need not be that of a module.
    file = Path(path).absolute() if spec else Path(path).resolve()
    start = spec.name if spec else file.stem
    root = file.parent
    packages = list(accumulate(own_package.split("."), "{}.{}".format)) if own_package else []
    for _ in packages:
        root = root.parent
    is_own = _own_files(root, file.relative_to(root).as_posix())
    unread = list(names.union(packages) - {start})
    sources = {}
    seen = {start, *unread}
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
    return [source, *(sources[name] for name in sorted(sources))]


@lru_cache(16)
def _own_files(root: Path, own: str) -> Callable[[str], bool]:
    """Return a function that says whether a file is of the same distribution as ``own``. Paths are relative to root."""
    from importlib.metadata import distributions  # slow to import

    foreign: set[str] = set()
    for each in distributions(path=[str(root)]):
        try:
            record = each.read_text("RECORD") or ""
        except UnicodeDecodeError as error:
            record = error.object.decode(errors="replace")
        # Line by line, because a stray quote would otherwise make one field of the rest.
        files = {next(csv.reader([line]))[0] if '"' in line else line.partition(",")[0] for line in record.splitlines()}
        if own in files:
            return files.__contains__
        foreign |= files
    return lambda file: file not in foreign


@lru_cache(512)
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
        with suppress(OSError, SyntaxError, TokenError):  # the file may have been replaced
            yield from ast.walk(_parse("if True:\n" + inspect.getsource(function)))  # a method is indented


def _statements(tree: ast.AST) -> Iterator[ast.AST]:
    """Like ``ast.walk``, but several times faster, because it leaves out expressions."""
    nodes = [tree]
    while nodes:
        yield (node := nodes.pop())
        nodes += (each for each in ast.iter_child_nodes(node) if not isinstance(each, ast.expr))
