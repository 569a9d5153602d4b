"""Runs the Python fragments of the documentation against mocks of the real API."""

from __future__ import annotations

import ast
import builtins
import importlib
import inspect
import re
import textwrap
from collections import defaultdict
from collections.abc import AsyncIterator, Generator, Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from types import CodeType
from typing import Any
from unittest.mock import create_autospec, mock_open

from twisted.trial.unittest import SynchronousTestCase

from zlayer_consensus import ConsensusNode, Query
from zlayer_consensus.client import ApplicationClient
from zlayer_consensus.node import Wait
from zlayer_consensus.raft import RaftCore

PACKAGES = ("", ".client", ".errors", ".node", ".storage", ".network", ".raft", ".tls")
"""Where the names that a fragment does not define are looked for."""
OBJECTS: Mapping[str, type] = {"node": ConsensusNode, "client": ApplicationClient, "core": RaftCore}
"""The classes of the objects that fragments use under these names."""


class Anything:
    """
    A stand-in for anything that a fragment does not define. It has every attribute, and can be called and awaited.
    """

    def __init__(self, *_: object, **__: object) -> None:
        pass

    def __getattr__(self, name: str) -> Anything:
        if name.startswith("__"):
            raise AttributeError(name)
        return Anything()

    def __call__(self, *_: object, **__: object) -> Anything:
        return Anything()

    def __getitem__(self, _: object) -> Anything:
        return Anything()

    __or__ = __getitem__

    def __iter__(self) -> Iterator[Anything]:
        return iter((Anything(), Anything()))

    async def __aiter__(self) -> AsyncIterator[Anything]:
        yield Anything()

    def __await__(self) -> Generator[None, None, Anything]:
        return self
        yield


class Names(dict[str, Any]):
    """The namespace of a fragment. Public names resolve to mocks that check the signatures of calls."""

    def __init__(self, packages: Sequence[str], objects: Mapping[str, type]) -> None:
        super().__init__(KNOWN)
        self._packages = packages
        self._objects = objects

    def __missing__(self, name: str) -> Any:
        if hasattr(builtins, name):
            raise KeyError(name)
        if name in self._objects:
            return checked(self._objects[name], instance=True)
        return public(name, self._packages, self._objects)


def checked(kind: Any, **options: Any) -> Any:
    """Return a stand-in with the signatures of a class, whose methods return anything."""
    made = create_autospec(kind, **options)
    for name, _ in inspect.getmembers(kind, inspect.isfunction):
        if not name.startswith("_"):
            getattr(made, name).return_value = Anything()
    if kind is ConsensusNode:
        made.wait = checked(Wait, instance=True)
    return made


def public(name: str, packages: Sequence[str], objects: Mapping[str, type]) -> Any:
    for package in packages:
        found = getattr(importlib.import_module(f"zlayer_consensus{package}"), name, None)
        if inspect.ismodule(found):  # a subpackage, such as node.commands
            continue
        if isinstance(found, type) and issubclass(found, Exception):
            return found
        if isinstance(found, type):
            made = checked(found)
            made.return_value = checked(found, instance=True) if found in objects.values() else Anything()
            return made
        if found is not None:
            return create_autospec(found, return_value=Anything()) if callable(found) else found
    return Anything()


def fragments(pages: Iterable[Path], packages: Sequence[str]) -> Iterator[tuple[str, int, CodeType]]:
    """
    Yield the page, line and code of each Python fragment.

    Blocks that start with a docstring are complete examples, which other tests run.
    """
    for page in sorted(pages):
        text = page.read_text(encoding="utf-8")
        for block in re.finditer(r"^\.\. code-block:: python\n((?:\n|   .*\n)+)", text, re.MULTILINE):
            code = textwrap.dedent(block[1]).strip()
            if not code.startswith('"""'):
                tree = ast.parse(code)
                modules = [f"zlayer_consensus{package}" for package in packages]
                tree.body = [each for each in tree.body if getattr(each, "module", None) not in modules]
                for loop in ast.walk(tree):
                    if isinstance(loop, ast.While):  # a mock never ends it
                        loop.body.append(ast.copy_location(ast.Break(), loop))
                line = text.count("\n", 0, block.start()) + 1
                yield page.name, line, compile(tree, page.name, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, True)


KNOWN = {
    "others": dict.fromkeys(("node_id", "peer_address", "log_store", "state_machine", "clock")),
    "open": mock_open(),
    "Query": Query,
}
"""Names that fragments use and do not define; ``others`` are the arguments that a call of a node leaves out."""


def run_fragments(
    test: SynchronousTestCase, pages: Iterable[Path], packages: Sequence[str], objects: Mapping[str, type]
) -> None:
    """Run the fragments of each page in order, against mocks that check the signature of every call."""
    names: dict[str, Names] = defaultdict(lambda: Names(packages, objects))
    for page, line, code in fragments(pages, packages):
        with test.subTest(page, line=line):
            running = eval(code, names[page])
            if running is not None:
                test.assertRaises(StopIteration, running.send, None)
    test.assertTrue(names)
