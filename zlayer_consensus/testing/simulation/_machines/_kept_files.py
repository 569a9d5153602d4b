"""The working directory of a state machine that keeps its files. It outlasts the processes of a simulated machine."""

from __future__ import annotations

import os
import shutil
import tempfile
from contextlib import suppress
from random import Random

from twisted.internet.defer import Deferred

from ....storage import MachineFiles
from ..._contracts._state_machine import result_now


class KeptFiles:
    """Gives each process a copy of what the last one has left. A dead process may still have its own files open.

    The files are real, and do not belong to the simulated disk. So a node whose disk was wiped or reverted finds files
    that do not fit its log, and has to notice that.
    """

    def __init__(self) -> None:
        self._root = ""
        self._runs = 0
        self._loses_commits = False
        self.in_use: MachineFiles | None = None
        """The machine of the last process, with its files, if it has checkpoints. A machine that keeps its files only
        at a stop cannot be closed without its threads, and distrusts its files after a crash."""

    def next_directory(self) -> str:
        """Return the working directory for a new process."""
        self._root = self._root or tempfile.mkdtemp(prefix="zconsensus-")
        self._close_machine()  # that drops its transaction, as the end of a process does
        at_start = os.path.join(self._root, "at start")
        former = os.path.join(self._root, str(self._runs))
        if not self._loses_commits:
            shutil.rmtree(at_start, ignore_errors=True)
            with suppress(FileNotFoundError):
                os.rename(former, at_start)
        shutil.rmtree(former, ignore_errors=True)
        self._loses_commits = False

        self._runs += 1
        directory = os.path.join(self._root, str(self._runs))
        with suppress(FileNotFoundError):
            shutil.copytree(at_start, directory)
        return directory

    def lose_power(self, random: Random) -> None:
        """Draw whether the last process loses all its commits, which need not be durable."""
        if self.in_use is not None and random.random() < 0.3:
            self._loses_commits = True

    def remove(self) -> None:
        """Close the machine, and delete all files."""
        self._close_machine()
        if self._root:
            shutil.rmtree(self._root, ignore_errors=True)

    def _close_machine(self) -> None:
        if self.in_use is not None:
            result_now(Deferred.fromCoroutine(self.in_use.abandon()))
            self.in_use = None
