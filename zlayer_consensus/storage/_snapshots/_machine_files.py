"""Opens and closes a state machine that provides ``IWorkingDirectory``, and decides what happens to its files."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from twisted.internet.defer import maybeDeferred

from .._executor import IExecutor
from ._working_directory import WorkingDirectory


class MachineFiles:
    """A machine and its working directory. Only one call may run at a time.

    :param path: the working directory; None for a temporary one.
    :param executor: runs the blocking calls.
    """

    def __init__(self, machine: Any, path: str | None, executor: IExecutor) -> None:
        self._machine = machine
        self._directory = WorkingDirectory(path)
        self._executor = executor
        self.is_open = False
        self.can_be_kept = path is not None
        """Whether a later run would find the files."""
        self.is_kept = False
        """Whether the files outlast a run. A node sets this before it opens the store, and then opens the machine
        itself. It clears this to have the files deleted at the end."""

    async def lock(self) -> None:
        """Keep other nodes away from the files, until :meth:`release`."""
        if self._directory.needs_lock:
            await self._executor.run(self._directory.lock)

    def release(self) -> None:
        """Undo :meth:`lock`. This blocks."""
        self._directory.release()

    async def exist(self) -> bool:
        """Return whether an earlier run has left files."""
        path = await self._executor.run(self._directory.kept)
        return path is not None

    async def open_kept(self) -> None:
        """Open the machine on the files of an earlier run."""
        path = await self._executor.run(self._directory.kept)
        self.is_open = True  # even if it fails halfway, it may hold files, and is then closed
        await maybeDeferred(self._machine.open, path)

    async def open_empty(self) -> None:
        """Open the machine in an empty directory, after closing it if it is open."""
        await self.abandon()
        path = await self._executor.run(self._directory.create)
        await maybeDeferred(self._machine.open, path)
        self.is_open = True

    async def abandon(self) -> None:
        """Close the machine, if it is open, on files that may be damaged."""
        if self.is_open:
            with suppress(Exception):  # whatever the database raises
                await self.close()

    async def close(self) -> None:
        """Close the machine."""
        self.is_open = False
        await maybeDeferred(self._machine.close)

    async def remove(self) -> None:
        """Delete the files, unless they are kept."""
        if not self.is_kept:
            await self._executor.run(self._directory.remove)
