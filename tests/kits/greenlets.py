"""Programs in which a library has replaced threads by greenlets."""

from __future__ import annotations

import subprocess
import sys
from importlib.util import find_spec
from textwrap import dedent

import pytest

from tests import ROOT

PATCHES = {
    "gevent": "from gevent import monkey; monkey.patch_all()",
    "eventlet": "import eventlet; eventlet.monkey_patch()",
}


def run_patched(library: str, program: str) -> str:
    if find_spec(library) is None:
        pytest.skip(f"needs {library}")
    command = [sys.executable, "-c", f"{PATCHES[library]}\n{dedent(program)}"]
    done = subprocess.run(command, cwd=ROOT, text=True, capture_output=True, timeout=600, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout
