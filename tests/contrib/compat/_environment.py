"""The virtual environments of third-party programs, which have dependencies of their own."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

from tests import ROOT
from tests.kits.real_nodes.clusters import wait_for

REQUIREMENTS = Path(__file__).with_name("requirements.txt")
ENVIRONMENT = ROOT / ".venv-compat"
PYTHON = str(ENVIRONMENT / "bin" / "python")
TIMEOUT = 180
"""Seconds for anything to happen, on a busy machine."""


class Failed(Exception):
    """A program did not behave as it does with etcd. The text says how."""


def expect(what: str, found: object, expected: object) -> None:
    """:raises Failed: if two values differ."""
    if found != expected:
        raise Failed(f"{what}: expected {str(expected)[:1000]}, found {str(found)[:1000]}")


def until(what: str, condition: Callable[[], object]) -> None:
    """Wait for a condition."""
    try:
        wait_for(condition, TIMEOUT, pause=0.5)
    except TimeoutError as error:
        raise Failed(f"{what}: {error}") from None


def install(name: str = "", base: str = sys.executable) -> str:
    """Create an environment, unless it has the required versions already, and return the path of its Python.

    :param name: a client that needs an environment of its own, for which there is a ``requirements-NAME.txt``.
    :param base: the Python from which the environment is made.
    """
    requirements = REQUIREMENTS.with_stem(f"requirements-{name}") if name else REQUIREMENTS
    environment = ROOT / f".venv-{name}" if name else ENVIRONMENT
    python, stamp = str(environment / "bin" / "python"), environment / requirements.name
    if not stamp.exists() or stamp.read_bytes() != requirements.read_bytes():
        print(f"Installing into {environment.name} ...", flush=True)
        subprocess.run([base, "-m", "venv", "--clear", environment], check=True)
        options = ["--quiet", "--disable-pip-version-check", "--no-compile"]
        subprocess.run([python, "-m", "pip", "install", *options, "--requirement", requirements], check=True)
        stamp.write_bytes(requirements.read_bytes())
    return python
