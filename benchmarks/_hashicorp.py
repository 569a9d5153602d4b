"""Builds ``hashicorp.go`` with Debian's packages, and runs it in place of this process; see ``Programs``."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

__all__ = ["hashicorp_version", "missing_hashicorp"]

_LIBRARIES: Final = Path("/usr/share/gocode")
_PACKAGES: Final = "golang-go golang-github-hashicorp-raft-boltdb-dev"


def missing_hashicorp() -> str:
    """Return installation advice if Go or hashicorp/raft is not installed, and otherwise an empty string."""
    if shutil.which("go") and (_LIBRARIES / "src/github.com/hashicorp/raft-boltdb").is_dir():
        return ""
    return f"hashicorp/raft is not installed; on Debian, `apt install {_PACKAGES}` does it"


def hashicorp_version() -> str:
    """Return the version of hashicorp/raft."""
    query = ["dpkg-query", "--show", "--showformat=${source:Upstream-Version}", "golang-github-hashicorp-raft-dev"]
    return subprocess.check_output(query, text=True)


def main(setup: str, directory: str, *addresses: str) -> None:
    """Build the program, and run it."""
    source = Path(__file__).with_name("hashicorp.go")
    program = f"{directory}.program"
    environment = os.environ | {"GOPATH": str(_LIBRARIES), "GO111MODULE": "off"}
    subprocess.run(["go", "build", "-o", program, source], env=environment, check=True)
    os.execv(program, [program, setup, directory, *addresses])


if __name__ == "__main__":
    main(*sys.argv[1:])
