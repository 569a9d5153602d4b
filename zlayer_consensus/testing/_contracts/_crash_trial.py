"""Copies the files of a machine with checkpoints as a crash would leave them, and opens another machine on the copy."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Callable
from typing import Any, Final

RECORD: Final = b"\0record"
Event = Callable[[Any], object]
"""Something that a node does with a machine."""


class CrashTrial:
    """Each trial takes a new machine to a checkpoint with :data:`RECORD`, and then through an event.

    :param root: an empty directory.
    :param opened: returns a new machine that is open in a given directory.
    :param prepare: leads to the state of the checkpoint.
    """

    def __init__(self, root: str, opened: Callable[[str], Any], prepare: Event) -> None:
        self._root = root
        self._opened = opened
        self._prepare = prepare

    def new_directory(self) -> str:
        """Return an empty directory."""
        return tempfile.mkdtemp(dir=self._root)

    def survivor(self, *events: Event) -> Any:
        """Return a machine on the files that a crash after the events leaves."""
        directory = self.new_directory()
        machine = self._opened(directory)
        self._prepare(machine)
        machine.checkpoint(RECORD)
        for event in events:
            event(machine)

        copy = self.new_directory()
        shutil.copytree(directory, copy, dirs_exist_ok=True)
        return self._opened(copy)

    def survivor_of_changes(self, *events: Event) -> Any:
        """Like :meth:`survivor`, for events before which a node calls ``drop_checkpoint``.

        If the record is then gone, the machine has committed. It may do so only by ``checkpoint(b"")``, which differs
        from any other commit in that it would have removed the record anyway. So the trial is repeated without
        the call.
        """
        survivor = self.survivor(lambda machine: machine.drop_checkpoint(), *events)
        if survivor.last_checkpoint():
            return survivor
        return self.survivor(*events)
