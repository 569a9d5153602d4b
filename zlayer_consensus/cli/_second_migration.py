"""Repeats the migration of a state machine in a second process, for ``zconsensus check``.

The order of a set of strings depends on the hash seed of the process. Each member has its own seed, so a ``migrate``
that depends on that order gives each another state. No test within one process can see that.

The second process runs this module, with the backup as its standard input.
"""

from __future__ import annotations

import gc
import json
import os
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import BinaryIO, NamedTuple

from .. import daemon  # which imports its modules when they are used
from ..node import ReleaseCheck
from ..storage import BackupFile
from ._application import import_application


class Surroundings(NamedTuple):
    """The working directory and the environment for the second process."""

    directory: str
    environment: dict[str, str]


def present_surroundings() -> Surroundings:
    """Return those of this process, with its module search path. Importing the application may change all three."""
    return Surroundings(os.getcwd(), {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)})


def compare_with_second_process(
    first: ReleaseCheck, name: str, backup: BinaryIO, start: Surroundings, timeout: float
) -> ReleaseCheck:
    """Migrate a backup again, with another hash seed; return ``first`` with what that has shown.

    :param first: the result of this process, whose migration has succeeded.
    :param name: that of the application.
    :param start: the surroundings in which this process has begun to import it.
    :param timeout: the value of ``--migration-timeout``.
    """
    gc.collect()  # the scratch state has reference cycles, and memory need not hold two
    environment = {**start.environment, "PYTHONHASHSEED": "random"}
    with TemporaryDirectory(".tmp", "zconsensus-") as directory:
        result = Path(directory, "result.json")
        errors = Path(directory, "errors.txt")
        # With -P, the user's modules do not hide those that this one imports.
        command = [sys.executable, "-P", "-m", __name__, name, str(result), str(timeout)]
        # A pipe would stay open for as long as any program runs that the application has started.
        with errors.open("wb") as stderr:
            exit_code = subprocess.call(
                command,
                stdin=backup,
                stdout=subprocess.DEVNULL,  # the application would only print the same again
                stderr=stderr,
                cwd=start.directory,
                env=environment,
            )
        if exit_code != 0 or not result.exists():
            return first._replace(untried=(_why_untried(exit_code, errors.read_bytes()),))
        second = json.loads(result.read_text(encoding="utf-8"))

    if second["error"]:
        error = f"in a second process, which has another hash seed, {second['error']}"
        return ReleaseCheck(error, traceback=second["traceback"])
    if second["digest"] != first.migrated_digest:
        return ReleaseCheck(
            "two processes with different hash seeds have different states after the migration, so the members would "
            "differ. The usual cause is code that iterates over a set; iterate over sorted(the_set) instead"
        )
    return first


def _why_untried(exit_code: int, errors: bytes) -> str:
    if exit_code < 0:
        how = f"was ended by signal {-exit_code}"
    else:
        how = f"has exited with {exit_code}"
    text = f"the migration was not compared with that of a second process, because that {how}"

    lines = errors.decode(errors="replace").strip().splitlines()
    if lines:
        text += f": {lines[-1]}"
    return text


def _migrate(name: str, result: str, timeout: str) -> None:
    """Check the backup on standard input, and write what the first process needs to the file ``result``."""
    application = import_application(name, "APPLICATION")
    sys.stdin.buffer.seek(0)
    backup = BackupFile(sys.stdin.buffer)
    backup.verify()

    cluster_id = backup.header.cluster_id
    found = daemon.check_state(
        application,
        backup.state(),
        cluster_id,
        checks_digest=True,
        hashes_migrated=True,
        migration_timeout=float(timeout),
    )
    report = {"error": found.error, "traceback": found.traceback, "digest": found.migrated_digest}
    Path(result).write_text(json.dumps(report), encoding="utf-8")


if __name__ == "__main__":
    _migrate(*sys.argv[1:])
