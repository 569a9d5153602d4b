"""The commands of the pages in this folder, and of the manual, that start programs which were written for etcd."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from tests import DOCS
from tests.kits.shell_blocks import examples

from ._control_plane import PROGRAMS
from ._environment import ENVIRONMENT, Failed
from ._patroni import SANDBOX

_HERE = Path(__file__).parent

TIMEOUT = 600
"""Seconds for all commands of a page. They take about 100."""

_SETTLED = """
    until patronictl -c trial/pg-1 list &>list && grep -q 'Sync Standby' list && [ $(grep -c streaming list) = 2 ]
    do sleep 10; done
"""
"""Waits as the reader does, until both standbys follow the primary."""

_BEFORE_THE_MOVE = """
    kill $!; wait $! || true; kill $(jobs -p); wait
    rm -r control-plane/node-?/data
    for n in 1 2 3; do twistd -n --pidfile= zconsensus --config control-plane/node-$n/node.toml >$n.log 2>&1 & done
    zconsensus status --wait
    etcd --data-dir old >old.log 2>&1 &
    until etcdctl --endpoints 127.0.0.1:2379 put moved/0 old; do sleep 1; done
    for n in $(seq 11); do printf '\\n%s\\n\\n\\n' "$(seq -f "put moved/$n/%g old" 100)" | etcdctl txn >/dev/null; done
"""
"""Ends the trial of Kubernetes, and starts its nodes empty, and an etcd with two pages of keys for ``make-mirror``."""


def _run(commands: list[str], directory: Path) -> str:
    """Run commands in a network of their own, where the page's ports are free, and return their output."""
    try:
        return subprocess.run(
            # The shell must be the first process of the sandbox: it reaps the killed server, whose parent is gone.
            [*SANDBOX, "--net", "--keep-caps", "bash", "-c", "\n".join(["set -ev", "ip link set lo up", *commands])],
            cwd=directory,
            env={**os.environ, "HOME": str(directory)},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            timeout=TIMEOUT,
            check=True,
        ).stdout.decode()
    except (subprocess.CalledProcessError, subprocess.TimeoutExpired) as error:
        raise Failed(f"the last command has failed or hung:\n{error.output.decode()[-5000:]}") from None


def follow_postgresql(directory: Path) -> str:
    """Run the section "On one machine" of ``postgresql.rst``.

    :raises Failed: if a command fails, or a row is missing after the failover.
    """
    commands = [command for command, _ in examples(_HERE / "postgresql.rst")]
    start, end = (number for number, command in enumerate(commands) if command.startswith("export PATH="))
    lines = []
    for command in commands[start:end]:
        if command.startswith(("patronictl", "kill")):
            lines.append(_SETTLED)
        # The page's environments are replaced by those of this checkout.
        lines.append(command.replace("/opt/zconsensus/", f"{sys.prefix}/").replace("/opt/patroni/", f"{ENVIRONMENT}/"))
    (directory / "docs").symlink_to(DOCS)
    if "\n hello\n again\n" not in (printed := _run(lines, directory)):
        raise Failed(f"a row is missing after the failover:\n{printed}")
    return f"{end - start} blocks of commands"


def follow_etcd(directory: Path) -> str:
    """Run the commands of ``kubernetes.rst``, and those of the manual for moving keys, but install no programs.

    :raises Failed: if a command fails, or the output lacks an object or a key.
    """
    shown = [*examples(_HERE / "kubernetes.rst"), *examples("etcd from moving-keys")]
    commands = [command for command, _ in shown if not command.startswith("python3 -m venv")]
    lines = [f"export PATH={sys.prefix}/bin:{PROGRAMS}:$PATH"]
    *kubernetes, move, check, move_back = commands
    count = "echo {0}: $({0} get --prefix '' --print-value-only | grep -c old)"
    lines += [*kubernetes, _BEFORE_THE_MOVE, move, check, count.format("new")]
    lines += ["old del --prefix ''", move_back, check, count.format("old")]
    printed = _run(lines, directory)
    for expected in ("\ngreeting ", "\n/registry/configmaps/default/greeting\n", "\nnew: 1101\n", "\nold: 1101\n"):
        if expected not in printed:
            raise Failed(f"{expected!r} is not in the output:\n{printed}")
    return f"{len(commands)} blocks of commands"
