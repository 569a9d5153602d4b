"""Checks that the toolkit works without its applications: ``python -m tests.acceptance.toolkit_alone``.

It copies the project, and deletes every folder called ``contrib``, and the lines that plug the applications in. In that
copy, every module of the toolkit has to import, and so have the long tests and the benchmarks. The demo, a seed of the
simulator, one of the promises, and all quick tests have to pass, and the slow tests have to load.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from tests import ROOT

_COPIED_FOLDERS = ("zlayer_consensus", "twisted", "tests", "benchmarks", "examples", "docs", ".ci")
_COPIED_FILES = ("*.md", "*.toml", "*.cfg", "*.txt", "*.in", "LICENSE", "Makefile")
_LINE_THAT_NAMES_ONE = re.compile(r'^    .*"zlayer_consensus\.contrib\..*\n', re.MULTILINE)
_QUICK_SEED = 4
"""Of the promises. It has a deploy, a transfer, timers and live queries."""

_IMPORT_EVERYTHING = """
import importlib, os, pkgutil, sys
import zlayer_consensus

assert os.path.samefile(zlayer_consensus.__path__[0], "zlayer_consensus"), "this is not the copy"
names = [each.name for each in pkgutil.walk_packages(zlayer_consensus.__path__, "zlayer_consensus.")]
for name in ["zlayer_consensus", *names]:
    if not name.endswith(".__main__"):
        module = importlib.import_module(name)
        for exported in getattr(module, "__all__", ()):
            getattr(module, exported)
print(len(names), "modules import without the applications")

sys.path.append("examples/toolkit")  # some programs of the long tests run beside an example
for package in ("tests.acceptance", "benchmarks"):
    for each in pkgutil.iter_modules(importlib.import_module(package).__path__):
        importlib.import_module(f"{package}.{each.name}")
"""


def copy_without_applications(copy: Path) -> None:
    """Copy the project into an empty directory, and take the applications out."""
    for folder in _COPIED_FOLDERS:
        shutil.copytree(
            ROOT / folder, copy / folder, ignore=shutil.ignore_patterns("contrib", "_build", "dropin.cache")
        )
    for pattern in _COPIED_FILES:
        for file in ROOT.glob(pattern):
            shutil.copyfile(file, copy / file.name)

    plugins = copy / "zlayer_consensus" / "_plugins.py"
    text = plugins.read_text(encoding="utf-8")
    plugins.write_text(_LINE_THAT_NAMES_ONE.sub("", text), encoding="utf-8")


def _run(copy: Path, *command: str) -> None:
    """Run a command in which Python finds the copy before the installed project."""
    environment = {**os.environ, "PYTHONPATH": str(copy)}
    done = subprocess.run(command, cwd=copy, env=environment, check=False)
    if done.returncode != 0:
        sys.exit(f"FAILED without the applications: {shlex.join(command)}")


def _make(copy: Path, *arguments: str) -> None:
    """Make a target with the environment of this process, in which nothing may be installed."""
    _run(copy, "make", "--old-file=venv", "--old-file=install", f"VENV={sys.prefix}", *arguments)


def main() -> None:
    with TemporaryDirectory(prefix="zconsensus-alone-") as directory:
        copy = Path(directory)
        copy_without_applications(copy)
        _run(copy, sys.executable, "-c", _IMPORT_EVERYTHING)
        _run(copy, sys.executable, "-m", "zlayer_consensus.cli", "--help")
        _make(copy, "demo")
        _make(copy, "soak", "SEEDS=1..1")
        _make(copy, "promises", f"SEEDS={_QUICK_SEED}")
        _make(copy, "test")  # it collects the slow tests, too


if __name__ == "__main__":
    main()
