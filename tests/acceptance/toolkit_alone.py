"""Checks that the toolkit works without its applications: ``python -m tests.acceptance.toolkit_alone``.

It copies the project, and deletes every folder called ``contrib``, and the lines that plug the applications
in. In that copy, every module has to import, and the demo has to pass. Of the tests of ``raft``, ``storage``,
``network`` and ``node``, the quick ones have to pass, and the slow ones have to load.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from tests import ROOT

_COPIED_FOLDERS = ("zlayer_consensus", "twisted", "tests", "examples", "docs")
_LINE_THAT_NAMES_ONE = re.compile(r'^    .*"zlayer_consensus\.contrib\..*\n', re.MULTILINE)
_CENTRAL_TESTS = ("tests/raft", "tests/storage", "tests/network", "tests/node")

_IMPORT_EVERYTHING = """
import importlib, os, pkgutil
import zlayer_consensus

assert os.path.samefile(zlayer_consensus.__path__[0], "zlayer_consensus"), "this is not the copy"
names = [each.name for each in pkgutil.walk_packages(zlayer_consensus.__path__, "zlayer_consensus.")]
for name in ["zlayer_consensus", *names]:
    if not name.endswith(".__main__"):
        module = importlib.import_module(name)
        for exported in getattr(module, "__all__", ()):
            getattr(module, exported)
print(len(names), "modules import without the applications")
"""


def copy_without_applications(copy: Path) -> None:
    """Copy the project into an empty directory, and take the applications out."""
    for folder in _COPIED_FOLDERS:
        shutil.copytree(
            ROOT / folder, copy / folder, ignore=shutil.ignore_patterns("contrib", "_build", "dropin.cache")
        )
    for file in ("pyproject.toml", "setup.cfg", "constraints.txt", "Makefile", "README.md", "ARCHITECTURE.md"):
        shutil.copyfile(ROOT / file, copy / file)

    plugins = copy / "zlayer_consensus" / "_plugins.py"
    text = plugins.read_text(encoding="utf-8")
    plugins.write_text(_LINE_THAT_NAMES_ONE.sub("", text), encoding="utf-8")


def _run_python(copy: Path, *arguments: str) -> None:
    """Run Python so that it finds the copy before the installed project."""
    environment = {**os.environ, "PYTHONPATH": str(copy)}
    done = subprocess.run([sys.executable, *arguments], cwd=copy, env=environment, check=False)
    if done.returncode != 0:
        sys.exit("FAILED: the toolkit needs one of its applications")


def main() -> None:
    with TemporaryDirectory(prefix="zconsensus-alone-") as directory:
        copy = Path(directory)
        copy_without_applications(copy)
        _run_python(copy, "-c", _IMPORT_EVERYTHING)
        _run_python(copy, "-m", "zlayer_consensus.cli", "--help")
        _run_python(copy, "examples/demo/demo.py")
        _run_python(copy, "-m", "pytest", "--quiet", "--no-header", *_CENTRAL_TESTS)


if __name__ == "__main__":
    main()
