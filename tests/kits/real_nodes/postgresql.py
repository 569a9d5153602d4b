"""A PostgreSQL primary with two standbys, which is as durable as three nodes: one standby confirms each commit."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

from tests.kits.system import free_ports

from .clusters import HOST, wait_for

__all__ = ["execute", "missing", "program", "replicated", "version"]

_USER: Final = 65534 if os.getuid() == 0 else None
"""PostgreSQL refuses to run as root, so it then runs as ``nobody``."""


def program(name: str) -> Path | None:
    """Return one of PostgreSQL's programs. Debian keeps them out of PATH."""
    servers = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
    initdb = servers[-1] if servers else shutil.which("initdb")
    return Path(initdb).resolve().with_name(name) if initdb else None


def missing() -> str:
    """Return installation advice if PostgreSQL is not installed, and otherwise an empty string."""
    return "" if program("postgres") else "PostgreSQL is not installed; on Debian and Ubuntu: apt install postgresql"


def version() -> str:
    """Return the version that is installed."""
    return _run("postgres", "--version").split()[2]


def execute(url: str, sql: str) -> str:
    """Run statements at a server, and return the result as text."""
    return _run("psql", "--no-psqlrc", "--no-align", "--tuples-only", "--command", sql, url)


@contextmanager
def replicated() -> Iterator[str]:
    """Run the three servers, with default settings apart from replication, and yield the URL of the primary."""
    with ExitStack() as stack:
        # The benchmark's own directory is closed to other users.
        home = stack.enter_context(tempfile.TemporaryDirectory(prefix="zconsensus-bench-"))
        if _USER is not None:
            os.chown(home, _USER, _USER)
        primary, *standbys = free_ports(3)
        url = f"postgresql://postgres@{HOST}:{primary}/postgres?sslmode=disable"
        _run("initdb", "--username=postgres", "--auth=trust", "--no-locale", "--no-sync", f"{home}/{primary}")
        stack.enter_context(_server(f"{home}/{primary}", primary))
        for port in standbys:
            options = ["--write-recovery-conf", "--checkpoint=fast", "--no-sync"]
            _run("pg_basebackup", f"--dbname={url}", f"--pgdata={home}/{port}", *options)
            stack.enter_context(_server(f"{home}/{port}", port))
        wait_for(lambda: execute(url, "SELECT count(*) FROM pg_stat_replication WHERE sync_state = 'quorum'") == "2")
        yield url


@contextmanager
def _server(directory: str, port: int) -> Iterator[None]:
    command = [
        *(str(program("postgres")), "-D", directory, "-h", HOST, "-p", str(port)),
        "--unix_socket_directories=",
        "--synchronous_standby_names=ANY 1 (*)",
    ]
    log = Path(f"{directory}.log")

    def is_ready() -> bool:
        if process.poll() is not None:
            raise RuntimeError(f"PostgreSQL has ended: {log.read_text(encoding='utf-8')}")
        return b"ready to accept" in log.read_bytes()

    with (
        log.open("wb") as output,
        subprocess.Popen(command, cwd="/", user=_USER, group=_USER, stderr=output) as process,
    ):
        try:
            wait_for(is_ready)
            yield
        finally:
            process.send_signal(signal.SIGQUIT)  # it ends its children, and writes no checkpoint


def _run(name: str, *arguments: str) -> str:
    command = [str(program(name)), *arguments]
    return subprocess.check_output(command, cwd="/", user=_USER, group=_USER, text=True).strip()
