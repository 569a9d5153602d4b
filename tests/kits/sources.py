"""The project's modules and what they import, for the tests of its layout."""

import ast
import importlib
import subprocess
import sys
from collections.abc import Iterator
from functools import cache
from pathlib import Path

from tests import ROOT

PACKAGE = ROOT / "zlayer_consensus"


@cache
def modules(directory: Path) -> dict[str, ast.Module]:
    """Returns the syntax tree of every module under a directory, by its path in the project."""
    paths = sorted(directory.rglob("*.py"))
    return {str(path.relative_to(ROOT)): ast.parse(path.read_text(encoding="utf-8"), str(path)) for path in paths}


def imports(path: str, tree: ast.Module) -> Iterator[tuple[int, str]]:
    """Yields line and full name of everything that a module imports, inside functions too."""
    packages = Path(path).parent.parts
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from ((node.lineno, alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            # One dot is the package of the module itself, and each further dot is one package up.
            start = packages[: len(packages) - node.level + 1] if node.level else ()
            origin = ".".join([*start, node.module] if node.module else start)
            yield from ((node.lineno, f"{origin}.{alias.name}") for alias in node.names)


def public_interface() -> dict[str, set[str]]:
    """Returns the public names of every module that has no underscore in its path. Three modules are programs."""
    programs = ("daemon.service", "testing.pytest_plugin", "testing.simulate")
    found = {}
    for path in modules(PACKAGE):
        name = path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")
        if "._" not in name and not name.endswith(programs):
            module = importlib.import_module(name)
            own = (each for each, value in vars(module).items() if getattr(value, "__module__", "") == name)
            found[name] = {each for each in getattr(module, "__all__", own) if not each.startswith("_")}
    return found


def is_inside(name: str, package: str) -> bool:
    """Says whether a dotted name is a package or something in it."""
    return name == package or name.startswith(package + ".")


def is_of_application(name: str) -> bool:
    """Says whether a dotted name is in one of the applications."""
    return is_inside(name, f"{PACKAGE.name}.contrib")


def run_python(program: str) -> str:
    """Runs a program in a new interpreter that finds the project, and returns what it printed."""
    preamble = f"import sys; sys.path.insert(0, {str(ROOT)!r})\n"
    done = subprocess.run(
        [sys.executable, "-c", preamble + program], capture_output=True, text=True, timeout=60, check=False
    )
    if done.returncode != 0:
        raise AssertionError(f"exit code {done.returncode}: {done.stderr}")
    return done.stdout
