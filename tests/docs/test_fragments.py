"""The Python fragments in the documentation match the real API."""

from __future__ import annotations

import ast
import builtins
import importlib
import inspect
import re
import textwrap
from collections import defaultdict
from collections.abc import AsyncIterator, Generator, Iterator
from types import CodeType
from typing import Any
from unittest.mock import create_autospec, mock_open

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests import DOCS
from tests.kits.examples import example
from zlayer_consensus import ConsensusNode, Query
from zlayer_consensus.contrib.kv import KeyValueClient
from zlayer_consensus.node import Wait
from zlayer_consensus.raft import RaftCore

PACKAGES = ("", ".client", ".contrib.kv", ".errors", ".node", ".storage", ".network", ".raft", ".tls")
OBJECTS = {"node": ConsensusNode, "client": KeyValueClient, "core": RaftCore}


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

    def __missing__(self, name: str) -> Any:
        if hasattr(builtins, name):
            raise KeyError(name)
        return checked(OBJECTS[name], instance=True) if name in OBJECTS else public(name)


def checked(kind: Any, **options: Any) -> Any:
    """Return a stand-in with the signatures of a class, whose methods return anything."""
    made = create_autospec(kind, **options)
    for name, _ in inspect.getmembers(kind, inspect.isfunction):
        if not name.startswith("_"):
            getattr(made, name).return_value = Anything()
    if kind is ConsensusNode:
        made.wait = checked(Wait, instance=True)
    return made


def public(name: str) -> Any:
    for package in PACKAGES:
        found = getattr(importlib.import_module(f"zlayer_consensus{package}"), name, None)
        if inspect.ismodule(found):  # a subpackage, such as node.commands
            continue
        if isinstance(found, type) and issubclass(found, Exception):
            return found
        if isinstance(found, type):
            made = checked(found)
            made.return_value = checked(found, instance=True) if found in OBJECTS.values() else Anything()
            return made
        if found is not None:
            return create_autospec(found, return_value=Anything()) if callable(found) else found
    return Anything()


def fragments() -> Iterator[tuple[str, int, CodeType]]:
    """
    Yield the page, line and code of each Python fragment.

    Blocks that start with a docstring are complete examples, which other tests run.
    """
    for page in sorted(DOCS.rglob("*.rst")):
        text = page.read_text(encoding="utf-8")
        for block in re.finditer(r"^\.\. code-block:: python\n((?:\n|   .*\n)+)", text, re.MULTILINE):
            code = textwrap.dedent(block[1]).strip()
            if not code.startswith('"""'):
                tree = ast.parse(code)
                modules = [f"zlayer_consensus{package}" for package in PACKAGES]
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


class FragmentsTests(SynchronousTestCase):
    @pytest.mark.slow
    def test_documentation_code_fragments_match_the_public_api_signatures(self) -> None:
        """The fragments of each page run in order, against mocks that check the signature of every call."""
        for name in ("seats", "jobs", "stock"):  # fragments import them
            example(name)
        names: dict[str, Names] = defaultdict(lambda: Names(KNOWN))
        for page, line, code in fragments():
            with self.subTest(page, line=line):
                running = eval(code, names[page])
                if running is not None:
                    self.assertRaises(StopIteration, running.send, None)
