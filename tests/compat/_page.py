"""The section "On one machine" of ``docs/postgresql.rst``, command by command."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from tests import DOCS
from tests.test_shell_examples import examples

from ._environment import ENVIRONMENT, Failed
from ._patroni import SANDBOX

TIMEOUT = 600
"""Seconds for all commands. They take about 100."""

_SETTLED = """
    until patronictl -c trial/pg-1 list &>list && grep -q 'Sync Standby' list && [ $(grep -c streaming list) = 2 ]
    do sleep 10; done
"""
"""Waits as the reader does, until both standbys follow the primary."""


def follow(directory: Path) -> str:
    """Run the commands in a network of their own, where the page's ports are free.

    :raises Failed: if a command fails, or a row is missing after the failover.
    """
    commands = [command for command, _ in examples("postgresql")]
    start, end = (number for number, command in enumerate(commands) if command.startswith("export PATH="))
    lines = ["set -ev", "ip link set lo up"]
    for command in commands[start:end]:
        if command.startswith(("patronictl", "kill")):
            lines.append(_SETTLED)
        # The page's environments are replaced by those of this checkout.
        lines.append(command.replace("/srv/zconsensus/", f"{sys.prefix}/").replace("/srv/patroni/", f"{ENVIRONMENT}/"))
    directory.mkdir()
    (directory / "docs").symlink_to(DOCS)
    try:
        printed = subprocess.run(
            # The shell must be the first process of the sandbox: it reaps the killed server, whose parent is gone.
            [*SANDBOX, "--net", "--keep-caps", "bash", "-c", "\n".join(lines)],
            cwd=directory,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=TIMEOUT,
            check=True,
        ).stdout
    except (subprocess.CalledProcessError, subprocess.TimeoutExpired) as error:
        raise Failed(f"the last command has failed or hung:\n{error.output.decode()[-5000:]}") from None
    if b"\n hello\n again\n" not in printed:
        raise Failed(f"a row is missing after the failover:\n{printed.decode()}")
    return f"{end - start} blocks of commands"
