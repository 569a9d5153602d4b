"""The pages of public names have the summary and the file of each name.

To add a name, write it into its module's section. ``python -m tests.project.test_list_of_names`` fills in the rest.
"""

import ast
import inspect
import re
import sys
import textwrap
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from types import ModuleType

import pytest
from zope.interface.interface import InterfaceClass

import zlayer_consensus as zc

from ._public_names import PAGES, parse, public_names

PACKAGE = Path(zc.__file__).parent


def documented_constants(module: ModuleType) -> Iterator[tuple[str, str]]:
    """Yields the name and the docstring of each assignment that has one."""
    for statement, following in pairwise(ast.parse(inspect.getsource(module)).body):
        match statement, following:
            case (
                ast.Assign(targets=[ast.Name(name)]) | ast.AnnAssign(target=ast.Name(name)),
                ast.Expr(ast.Constant(str(docstring))),
            ):
                yield name, docstring


def definition(name: str, value: object) -> tuple[ModuleType, str]:
    """Returns the module that defines a public name, and the name's docstring."""
    if isinstance(value, type | InterfaceClass) or inspect.isfunction(value):
        return sys.modules[value.__module__], value.__doc__ or ""

    ours = [module for key, module in list(sys.modules.items()) if key.startswith(f"{zc.__name__}.")]
    for module in ours:
        if vars(module).get(name) is value:
            docstrings = dict(documented_constants(module))
            if name in docstrings:
                return module, docstrings[name]
    raise LookupError(f"{name} has no docstring")


def entry(name: str, value: object) -> str:
    module, docstring = definition(name, value)
    file = Path(inspect.getfile(module)).relative_to(PACKAGE)

    summary = inspect.cleandoc(docstring).split("\n\n")[0]
    # These references are relative to the module of the docstring, so the page cannot resolve them.
    summary = re.sub(r":(?:class|func|meth|attr|data|exc):`(?:~[\w.]+\.)?([\w.]+)`", r"``\1``", summary)
    indented = textwrap.fill(summary, 120, initial_indent="   ", subsequent_indent="   ", break_on_hyphens=False)
    return f"``{name}``, in ``{file}``\n{indented}\n"


def up_to_date(page: Path) -> str:
    introduction, modules = parse(page)
    sections = []
    for module in sorted(modules):
        heading = f"``{module}``"
        entries = [entry(name, value) for name, value in sorted(public_names()[module].items())]
        sections.append(f"{heading}\n{'-' * len(heading)}\n\n{''.join(entries)}")
    return introduction + "\n".join(sections)


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_each_name_has_the_summary_and_the_file_of_its_definition(page: Path) -> None:
    assert page.read_text(encoding="utf-8") == up_to_date(page), f"run python -m {__name__}"


if __name__ == "__main__":
    for each in PAGES:
        each.write_text(up_to_date(each), encoding="utf-8")
