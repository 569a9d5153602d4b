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
from typing import BinaryIO

from .. import daemon  # which imports its modules when they are used
from ..node import ReleaseCheck
from ..storage import BackupFile
from ._application import import_application


def compare_with_second_process(first: ReleaseCheck, name: str, backup: BinaryIO) -> ReleaseCheck:
    """Migrate a backup again, with another hash seed; return ``first`` with what that has shown.

    :param first: the result of this process, whose migration has succeeded.
    :param name: that of the application.
    """
    gc.collect()  # the scratch state has reference cycles, and memory need not hold two
    environment = {**os.environ, "PYTHONHASHSEED": "random", "PYTHONPATH": os.pathsep.join(sys.path)}
    with TemporaryDirectory(".tmp", "zconsensus-") as directory:
        result = Path(directory, "result.json")
        command = [sys.executable, "-m", __name__, name, str(result)]
        # The application would only print the same again.
        ended = subprocess.run(
            command, stdin=backup, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, env=environment, check=False
        )
        if ended.returncode != 0 or not result.exists():
            return first._replace(untried=(_why_untried(ended),))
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


def _why_untried(ended: subprocess.CompletedProcess[bytes]) -> str:
    if ended.returncode < 0:
        how = f"was ended by signal {-ended.returncode}"
    else:
        how = f"has exited with {ended.returncode}"
    text = f"the migration was not compared with that of a second process, because that {how}"

    lines = ended.stderr.decode(errors="replace").strip().splitlines()
    if lines:
        text += f": {lines[-1]}"
    return text


def _migrate(name: str, result: str) -> None:
    """Check the backup on standard input, and write what the first process needs to the file ``result``."""
    application = import_application(name, "APPLICATION")
    sys.stdin.buffer.seek(0)
    backup = BackupFile(sys.stdin.buffer)
    backup.verify()

    cluster_id = backup.header.cluster_id
    found = daemon.check_state(application, backup.state(), cluster_id, checks_digest=True, hashes_migrated=True)
    report = {"error": found.error, "traceback": found.traceback, "digest": found.migrated_digest}
    Path(result).write_text(json.dumps(report), encoding="utf-8")


if __name__ == "__main__":
    _migrate(*sys.argv[1:])
