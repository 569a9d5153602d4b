"""``help`` describes each argument of a public callable."""

import inspect
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from zope.interface.interface import InterfaceClass, Method

import zlayer_consensus as zc
from tests import DOCS
from tests.kits.docstrings import run_example
from zlayer_consensus import aio, blocking, raft, testing
from zlayer_consensus._util.functions import with_fields_of

from ._public_names import public_names

PRIVATE = ":meta private:"
FOR_SPECIALISTS = re.compile(
    r"\.(raft|daemon|quic|crashes|linearizability|simulation|"
    r"Host|ServerInterface|DetectedProblem|SimulatedFileSystem)\b"
)
"""The parts whose docstrings need not name each argument."""
LIVE_QUERIES = (".wait_until", ".watch")
"""Their docstrings speak of the query in prose."""


class Documented(NamedTuple):
    text: str
    parameters: list[str]


def documented(function: Any, text: str) -> Documented:
    names = inspect.signature(function).parameters
    return Documented(text, [name for name in names if name not in ("self", "cls") and name[0] != "_"])


def callables_of(name: str, value: Any) -> Iterator[tuple[str, Documented]]:
    """Yields a function, or the constructor and the methods of a class or an interface."""
    if inspect.isfunction(value):
        yield name, documented(value, inspect.getdoc(value) or "")
    elif isinstance(value, InterfaceClass):
        for member, method in value.namesAndDescriptions():
            if isinstance(method, Method):
                text = inspect.cleandoc(method.__doc__ or "")
                yield f"{name}.{member}", Documented(text, list(method.positional))
    elif isinstance(value, type) and not issubclass(value, Exception):
        constructor: Any = inspect.getattr_static(value, "__init__")
        own = inspect.cleandoc(constructor.__doc__ or "") if inspect.isfunction(constructor) else ""
        if PRIVATE not in own and not hasattr(value, "__members__"):  # nobody calls an enum
            yield name, documented(value, f"{inspect.getdoc(value)}\n\n{own}")
        # isroutine is also true of a cached_property.
        for member, method in inspect.getmembers(value, lambda each: inspect.isroutine(each) and callable(each)):
            text = inspect.getdoc(method) or ""
            is_ours = str(getattr(method, "__module__", "")).startswith(zc.__name__) and PRIVATE not in text
            if is_ours and not member.startswith(("_", "test_")):
                yield f"{name}.{member}", documented(method, text)


def public_callables() -> dict[str, Documented]:
    return {
        label: found
        for module, names in public_names().items()
        for name, value in names.items()
        for label, found in callables_of(f"{module}.{name}", value)
    }


def said_about(parameter: str, text: str) -> str:
    """Returns the field that describes a parameter, and the sentences that name it."""
    prose, *fields = re.split(r"\n(?=:(?:param|ivar|return|raises))", text)
    described = [each for each in fields if re.match(rf":(param|ivar) [^:]*\b{parameter}\b[^:]*:", each)]
    sentences = re.split(r"(?<=\.)\s", " ".join([prose, *fields]))
    return " ".join(described + [each for each in sentences if re.search(rf"``\*{{0,2}}{parameter}[`(=]", each)])


def test_page_for_the_authors_of_drivers_names_no_private_class_of_the_core() -> None:
    text = (DOCS / "tasks" / "core.rst").read_text(encoding="utf-8")
    classes = {name for name in re.findall(r"``([A-Z]\w+)", text) if hasattr(raft, name)}
    assert "RaftCore" in classes
    assert classes - {*public_names()[raft.__name__], *public_names()[zc.__name__]} == set()


def test_public_callables_describe_each_argument() -> None:
    found = [
        (label, each)
        for label, each in public_callables().items()
        if not FOR_SPECIALISTS.search(label) and (".contrib." in label or not label.endswith(LIVE_QUERIES))
    ]
    assert [
        f"{label}({name})" for label, each in found for name in each.parameters if not said_about(name, each.text)
    ] == []


MAIN: dict[str, Any] = {
    "ConsensusNode": zc.ConsensusNode,
    "ConsensusNode.propose": zc.ConsensusNode.propose,
    "ConsensusNode.read_state": zc.ConsensusNode.read_state,
    "declare_raft_types": zc.declare_raft_types,
    "Application": zc.Application,
    "node_service": zc.node_service,
    "blocking.ApplicationClient": blocking.ApplicationClient,
    "Cluster": testing.Cluster,
    "Cluster.crash": testing.Cluster.crash,
    "DomainError": zc.DomainError,
    "NodeService": zc.NodeService,
    "blocking.Node": blocking.Node,
    "aio.Node": aio.Node,
}


@pytest.mark.parametrize("name", MAIN)
def test_example_of_a_main_callable_runs(name: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    run_example(MAIN[name], monkeypatch, tmp_path)


def test_docstrings_of_the_toolkit_do_not_refer_to_the_bundled_applications() -> None:
    reference = re.compile(r"contrib[./]|``Replicated``|replicated class|key-value store")
    found = []
    for module, names in public_names().items():
        if ".contrib" in module:
            continue
        for name, value in names.items():
            texts = [inspect.getdoc(value) or "", *(each.text for _, each in callables_of(name, value))]
            if any(map(reference.search, texts)):
                found.append(f"{module}.{name}")
    assert found == []


def test_inherited_fields_are_those_that_apply_and_are_missing() -> None:
    def source(first: int, second: int, third: int) -> None:
        """Do it.

        :param first: one,
            on two lines.
        :param second: two.
        :param third: three.
        :raises KeyError: sometimes.
        """

    @with_fields_of(source)
    def wrapper(first: int, second: int) -> None:
        """Have it done.

        :param second: its own.
        :return: nothing.
        """

    assert inspect.getdoc(wrapper) == (
        "Have it done.\n\n:param first: one,\n    on two lines.\n:param second: its own.\n"
        ":return: nothing.\n:raises KeyError: sometimes."
    )
