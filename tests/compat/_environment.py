"""The virtual environment with the third-party programs. It is separate because they have dependencies of their own."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from tests import ROOT

REQUIREMENTS = Path(__file__).with_name("requirements.txt")
ENVIRONMENT = ROOT / ".venv-compat"
PYTHON = str(ENVIRONMENT / "bin" / "python")


class Failed(Exception):
    """A program did not behave as it does with etcd. The text says how."""


def install() -> None:
    """Create the environment, unless it has the required versions already."""
    stamp = ENVIRONMENT / REQUIREMENTS.name
    if stamp.exists() and stamp.read_bytes() == REQUIREMENTS.read_bytes():
        return
    print(f"Installing into {ENVIRONMENT.name} ...", flush=True)
    subprocess.run([sys.executable, "-m", "venv", "--clear", ENVIRONMENT], check=True)
    options = ["--quiet", "--disable-pip-version-check", "--no-compile"]
    subprocess.run([PYTHON, "-m", "pip", "install", *options, "--requirement", REQUIREMENTS], check=True)
    stamp.write_bytes(REQUIREMENTS.read_bytes())
