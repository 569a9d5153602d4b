"""The programs that people start from use only stable names."""

import ast
import inspect
import re
import textwrap
from collections.abc import Iterator
from functools import cache
from typing import Any

import pytest

import zlayer_consensus as zc
from tests import ROOT
from tests.kits.examples import PROGRAMS
from tests.kits.sources import is_inside

from ._public_names import is_provisional, public_names, statuses

PAGES = ["README.md", "docs/index.rst", "docs/tutorials/toolkit.rst", "docs/howto/state-machines.rst"]
BACKENDS = ["sqlite_log.py", "test_sqlite_log.py", "transport.py", "test_transport.py", "own_database.py"]
MIGRATION = ["stock_v2.py", "stock_v3.py"]


def blocks_of(page: str, language: str) -> list[str]:
    """Returns the blocks of code in one language, from Markdown or reStructuredText."""
    fenced = re.findall(rf"^```{language}\n(.*?)^```", page, re.MULTILINE | re.DOTALL)
    indented = re.findall(
        rf"^ *\.\. code-block:: {language}\n(?: +:.*\n)*\n(( +).*\n(?:\n|\2.*\n)*)", page, re.MULTILINE
    )
    return fenced + [textwrap.dedent(code) for code, _ in indented]


def added_by(diff: str) -> str:
    """Returns the lines that a diff adds, completed so that they can be parsed."""
    lines = [line[1:] for line in diff.splitlines() if line.startswith("+")]
    code = textwrap.dedent("\n".join(lines))
    if code.endswith(","):
        return f"call({code})"
    if code.endswith(":"):
        return f"{code} pass"
    return code


def code_of(page: str) -> str:
    """Returns as one program the code that a page shows, and the examples that it includes or has the reader run."""
    parts = blocks_of(page, "python")
    parts += [added_by(diff) for diff in blocks_of(page, "diff")]
    parts += re.findall(r"\bzc\.\w+", page)  # also in sentences

    files = re.findall(r"(?:literalinclude::|python|pytest|trial|twistd -ny) \S*examples/\S*/([\w.]+\w)", page)
    parts += [PROGRAMS[name].read_text(encoding="utf-8") for name in files]
    return "\n".join(parts)


def imported_by(tree: ast.Module) -> Iterator[tuple[str, str]]:
    """Yields for each import the name under which the program uses it, and its full name."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from ((alias.asname or alias.name, alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from ((alias.asname or alias.name, f"{node.module}.{alias.name}") for alias in node.names)


def full_names_in(tree: ast.Module) -> set[str]:
    """Returns the full names of what a program imports from the toolkit, and of the attributes that it reads."""
    imports = [(local, full) for local, full in imported_by(tree) if is_inside(full, zc.__name__)]
    found = {full for _, full in imports}
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute):
            written = ast.unparse(node)
            found.update(full + written.removeprefix(local) for local, full in imports if is_inside(written, local))
    return found


def is_stable(full_name: str) -> bool:
    """Says whether a full name is that of a public module, or begins with a stable name of one."""
    if full_name in public_names():
        return True
    module = max((each for each in public_names() if is_inside(full_name, each)), key=len)
    name = re.split(r"\W", full_name.removeprefix(f"{module}."))[0]
    return statuses()[module].get(name) == "stable"


def has_provisional_type(function: Any, annotation: object) -> bool:
    """Says whether an annotation of a function names a provisional class or alias."""
    # A module may import a class only for the type checker.
    known = {name: value for names in public_names().values() for name, value in names.items()}
    known |= inspect.unwrap(function).__globals__
    values = [known.get(word) for word in re.findall(r"\w+", str(annotation))]
    return any(value is not None and is_provisional(value) for value in values)


def functions_of(name: str, value: Any) -> Iterator[tuple[str, Any]]:
    """Yields a function, or the methods and properties of a class, each with the name under which programs use it."""
    members = inspect.getmembers(value) if isinstance(value, type) else [(name, value)]
    for member, each in members:
        function = each.fget if isinstance(each, property) else each
        if inspect.isfunction(function) and is_inside(str(function.__module__), zc.__name__):
            yield name if member == "__init__" else member, function


def unstable_parts_of(name: str, function: Any) -> Iterator[str]:
    """Yields the uses of a function that are not stable: all if it is private, else those with a provisional type."""
    if ":meta private:" in (function.__doc__ or ""):
        yield f".{name}"

    signature = inspect.signature(function)
    if has_provisional_type(function, signature.return_annotation):
        yield f"the result of {name}"

    parameters = [each for each in signature.parameters.values() if each.name != "self"]
    for position, parameter in enumerate(parameters, 1):
        if has_provisional_type(function, parameter.annotation):
            yield f"{name}({parameter.name}=)"
            if parameter.kind != parameter.KEYWORD_ONLY:
                yield f"argument {position} of {name}"


@cache
def unstable_parts() -> set[str]:
    """Returns the uses of stable names that are not stable, in the words of ``parts_used_in``."""
    found: set[str] = set()
    for module, lines in statuses().items():
        for name, member in (line.split(".") for line in lines if "." in line):
            found.update([f".{member}", f"{name}({member}=)"])

        for name, value in public_names()[module].items():
            if not is_provisional(value):
                for member, function in functions_of(name, value):
                    found.update(unstable_parts_of(member, function))
    return found


def parts_used_in(tree: ast.Module) -> Iterator[str]:
    """Yields the attributes, the results of calls and the arguments that a program uses."""
    statements = [node.value for node in ast.walk(tree) if isinstance(node, ast.Expr)]
    discarded = [each.value if isinstance(each, ast.Await) else each for each in statements]
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute):
            yield f".{node.attr}"
        elif isinstance(node, ast.Call):
            name = ast.unparse(node.func).rpartition(".")[2]
            yield from (f"{name}({keyword.arg}=)" for keyword in node.keywords)
            yield from (f"argument {position} of {name}" for position, _ in enumerate(node.args, 1))
            if node not in discarded:
                yield f"the result of {name}"


def private_attributes_in(tree: ast.Module) -> Iterator[str]:
    """Yields the attributes with a leading underscore that a program uses of other objects than ``self``."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and re.match("_[^_]", node.attr) and ast.unparse(node.value) != "self":
            yield f".{node.attr}"


def unstable_uses(code: str) -> list[str]:
    """Returns what a program uses of the toolkit although it is provisional or private.

    The programs have no annotations, so a method or an attribute is recognized by its name, whatever its object is.
    """
    tree = ast.parse(code)
    names = {name for name in full_names_in(tree) if not is_stable(name)}
    parts = unstable_parts().intersection(parts_used_in(tree))
    parts.update(private_attributes_in(tree))
    return sorted(names | parts)


@pytest.mark.parametrize("page", PAGES)
def test_first_programs_use_only_stable_names(page: str) -> None:
    code = code_of((ROOT / page).read_text(encoding="utf-8"))
    assert "import zlayer_consensus" in code
    assert unstable_uses(code) == []


@pytest.mark.parametrize("name", [*BACKENDS, *MIGRATION])
def test_examples_of_backends_and_of_a_migration_use_only_stable_names(name: str) -> None:
    assert unstable_uses(PROGRAMS[name].read_text(encoding="utf-8")) == []


@pytest.mark.parametrize(
    ("code", "use"),
    [
        ("from zlayer_consensus.network import request_limits", "zlayer_consensus.network.request_limits"),
        ("from zlayer_consensus.raft import AppendRequest", "zlayer_consensus.raft.AppendRequest"),
        ("import zlayer_consensus._util", "zlayer_consensus._util"),
        ("import zlayer_consensus as toolkit; toolkit.Batcher", "zlayer_consensus.Batcher"),
        ("from zlayer_consensus import blocking; blocking.Node", "zlayer_consensus.blocking.Node"),
        ("cluster.client()", ".client"),
        ("node.wait_until(query)", ".wait_until"),
        ("print(node.status())", "the result of status"),
        ("node.while_leader(work=sweep)", "while_leader(work=)"),
        ("node.while_leader(sweep)", "argument 1 of while_leader"),
        ("node.on_state_change(print)", "argument 1 of on_state_change"),
        ("node._parts", "._parts"),
    ],
)
def test_provisional_or_private_use_is_found(code: str, use: str) -> None:
    assert unstable_uses(code) == [use]


@pytest.mark.parametrize(
    "page",
    [
        "```python\ncluster.client()\n```\n",
        ".. code-block:: python\n   :caption: A test\n\n   first = 1\n\n   cluster.client()\n\nThe end.\n",
        ".. code-block:: diff\n\n   -    caller=None,\n   +    caller=cluster.client,\n",
    ],
)
def test_provisional_use_is_found_in_each_kind_of_block(page: str) -> None:
    assert unstable_uses(code_of(page)) == [".client"]


@pytest.mark.parametrize(
    "page", [".. literalinclude:: /../examples/toolkit/three_cores.py", "$ python examples/toolkit/three_cores.py"]
)
def test_provisional_use_is_found_in_a_file_that_a_page_includes_or_runs(page: str) -> None:
    assert "zlayer_consensus.raft.RaftCore" in unstable_uses(code_of(page))


def test_result_with_a_provisional_type_may_be_discarded() -> None:
    assert unstable_uses("await node.add_voter(2, address)") == []
