"""Each public name has a status, and ``help`` describes each argument of a stable callable."""

import inspect
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

import pytest
from zope.interface.interface import InterfaceClass, Method

import zlayer_consensus as zc
from tests import DOCS
from tests.kits.docstrings import run_example
from zlayer_consensus import blocking, raft, testing
from zlayer_consensus._util.functions import with_fields_of

from ._public_names import is_provisional, public_names, statuses

PRIVATE = ":meta private:"


class Documented(NamedTuple):
    text: str
    parameters: list[str]


def documented(function: Any, text: str) -> Documented:
    names = inspect.signature(function).parameters
    return Documented(text, [name for name in names if name not in ("self", "cls") and name[0] != "_"])


def callables_of(name: str, value: Any) -> Iterator[tuple[str, Documented]]:
    """Yields a function, or the constructor and the stable methods of a class or an interface."""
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
            if is_ours and not member.startswith(("_", "test_")) and not is_provisional(value, member):
                yield f"{name}.{member}", documented(method, text)


@cache
def stable_callables() -> dict[str, Documented]:
    return {
        label: found
        for module, names in public_names().items()
        for name, value in names.items()
        if not is_provisional(value)
        for label, found in callables_of(f"{module}.{name}", value)
    }


def said_about(parameter: str, text: str) -> str:
    """Returns the field that describes a parameter, and the sentences that name it."""
    prose, *fields = re.split(r"\n(?=:(?:param|ivar|return|raises))", text)
    described = [each for each in fields if re.match(rf":(param|ivar) [^:]*\b{parameter}\b[^:]*:", each)]
    sentences = re.split(r"(?<=\.)\s", " ".join([prose, *fields]))
    return " ".join(described + [each for each in sentences if re.search(rf"``\*{{0,2}}{parameter}[`(=]", each)])


def test_each_name_has_one_status_in_all_modules() -> None:
    found: dict[int, set[str]] = {}
    for module, names in public_names().items():
        for name, value in names.items():
            found.setdefault(id(value), set()).add(statuses()[module][name])
            assert found[id(value)] in ({"stable"}, {"provisional"}), f"{module}.{name}"


def test_listed_members_exist_and_are_provisional() -> None:
    for module, lines in statuses().items():
        for name, member in (each.split(".") for each in lines if "." in each):
            kind = public_names()[module][name]
            assert hasattr(kind, member) or f"self.{member}:" in inspect.getsource(kind), member
            assert is_provisional(kind, member), member


def test_applications_and_programs_without_twisted_have_no_stable_name() -> None:
    packages = tuple(f"{zc.__name__}.{each}" for each in ("contrib", "aio", "blocking"))
    for module, names in public_names().items():
        for name, value in names.items():
            origin = str(getattr(value, "__module__", ""))
            if module.startswith(packages) or origin.startswith(packages):
                assert is_provisional(value), f"{module}.{name}"


def test_page_for_the_authors_of_drivers_names_no_private_class_of_the_core() -> None:
    text = (DOCS / "howto" / "core.rst").read_text(encoding="utf-8")
    classes = {name for name in re.findall(r"``([A-Z]\w+)", text) if hasattr(raft, name)}
    assert "RaftCore" in classes
    assert classes - {*public_names()[raft.__name__], *public_names()[zc.__name__]} == set()


def test_errors_that_stable_callables_raise_are_stable() -> None:
    errors = public_names()["zlayer_consensus.errors"]
    provisional = []
    for label, each in stable_callables().items():
        raised = " ".join(re.findall(r":raises ([^:]*):", each.text))
        for name in re.findall(r"\w+", raised):
            if name in errors and is_provisional(errors[name]):
                provisional.append(f"{label}: {name}")
    assert provisional == []


def test_stable_callables_and_those_of_clients_and_applications_describe_each_argument() -> None:
    callables = dict(stable_callables())
    packages = tuple(f"{zc.__name__}.{each}" for each in ("aio", "blocking", "client", "contrib", "status", "tls"))
    for module, names in public_names().items():
        if module.startswith(packages):
            for name, value in names.items():
                callables.update(callables_of(f"{module}.{name}", value))
    for name in ("Calls", "MemberCalls", "Leadership", "run", "run_from_environment"):
        callables.update(callables_of(name, getattr(zc, name)))

    found = callables.items()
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
