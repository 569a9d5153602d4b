"""Records data directories with values that a released version has accepted, and that are now refused."""

from __future__ import annotations

import shutil
import time
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from tests.kits.recordings.recorder import pack
from tests.kits.system import free_ports
from zlayer_consensus import blocking


def record(case: Path, *runs: tuple[Any, Sequence[Any], Sequence[Any]]) -> None:
    """Run a single node once for each release, and keep its directory as a crash of the last run would leave it.

    Call this with the released version of the package.

    :param runs: an application, the commands before a snapshot, and those after it. Without the former, no snapshot is
        taken.
    """
    [port] = free_ports(1)
    with TemporaryDirectory() as work:
        live = Path(work, "live")
        crashed = Path(work, "crashed")
        for application, in_snapshot, in_log in runs:
            with blocking.Node(1, {1: f"127.0.0.1:{port}"}, live, application) as node:
                while node.status().applied_version < node.status().application_version:
                    time.sleep(0.1)
                for command in in_snapshot:
                    node.propose(command)
                if in_snapshot:
                    node.snapshot()
                for command in in_log:
                    node.propose(command)

                shutil.rmtree(crashed, ignore_errors=True)
                shutil.copytree(live, crashed)
        pack(crashed, case)
