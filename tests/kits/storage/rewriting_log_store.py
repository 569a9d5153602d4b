"""A minimal log store, as a third party might write it, in which each write replaces one file.

It shows that a different design can meet the crash contract. With one of its steps omitted, it shows that the crash
explorer detects the omission.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from twisted.internet.defer import Deferred
from zope.interface import implementer

from tests.kits.raft.core_disk import recovered_state
from zlayer_consensus._encoding import cbor
from zlayer_consensus.errors import LogCompacted
from zlayer_consensus.raft import NO_LOG, NO_RUN_ID, Entry, HardState, LogId, LogWrite, RecoveredState, RunId
from zlayer_consensus.storage import DiskSpace, Identity, IExecutor, IFileSystem, ILogStore

__all__ = ["RewritingLogStore"]


@implementer(ILogStore)
class RewritingLogStore:
    """Keeps the log in one file.

    :param without: the step that is left out: ``sync``, ``sync_dir``, ``replace``, ``truncate`` or ``wait``.
    """

    full = needs_purge = False

    def __init__(
        self, files: IFileSystem, executor: IExecutor, without: str = "", directory: str = "/simple", node_id: int = 1
    ) -> None:
        self.location, self._file, self._new = directory, f"{directory}/log", f"{directory}/log.new"
        self.identity = Identity(node_id, bytes([node_id]) * 16)
        self.run_id = NO_RUN_ID
        self.known_run_ids: Mapping[bytes, RunId] = {}
        self._files = files
        self._executor = executor
        self._without = without
        self._entries: dict[int, Entry] = {}
        self._state = HardState()
        self._purged = NO_LOG
        self._failure: BaseException | None = None

    def open(self) -> Deferred[RecoveredState]:
        """See ILogStore."""
        return self._executor.run(self._open)

    def _open(self) -> RecoveredState:
        files = self._files
        files.mkdir(self.location)
        files.sync_dir(os.path.dirname(self.location))
        if files.exists(self._file):
            plain = cbor.loads(files.read(self._file, 0, files.size(self._file)))
            self._entries = {entry.index: entry for entry in map(Entry.decode, plain["entries"])}
            self._state, self._purged = HardState(*plain["state"]), LogId(*plain["purged"])
            self.identity = replace(self.identity, cluster_id=plain["cluster"], origin=plain["origin"])
            self.run_id = RunId(*plain["run_id"])
            self.known_run_ids = {incarnation: RunId(*run_id) for incarnation, run_id in plain["known"].items()}
        # A real store would use a random id.
        self.run_id = self.run_id.next((self.run_id.count + 1).to_bytes(8, "big"))
        # The file may be only in the page cache.
        self._save()
        return recovered_state(self._state, list(self._entries.values()), purged=self._purged)

    def _save(self) -> None:
        if self._failure is not None:
            raise self._failure
        try:
            self._replace()
        except BaseException as error:
            self._failure = error
            raise

    def _replace(self) -> None:
        files = self._files
        plain = {
            "entries": [entry.raw for entry in self._entries.values()],
            "state": list(self._state),
            "purged": list(self._purged),
            "cluster": self.identity.cluster_id,
            "origin": self.identity.origin,
            "run_id": list(self.run_id),
            "known": {incarnation: list(run_id) for incarnation, run_id in self.known_run_ids.items()},
        }
        if self._without == "replace" and files.exists(self._file):
            file = files.open(self._file)
        else:
            if files.exists(self._new):
                files.remove(self._new)
            file = files.create(self._new)
        file.write(0, cbor.dumps(plain))
        if self._without != "sync":
            file.sync()
        file.close()
        if files.exists(self._new):
            files.rename(self._new, self._file)
        if self._without != "sync_dir":
            files.sync_dir(self.location)

    def adopt(self, identity: Identity) -> Deferred[None]:
        """See ILogStore."""
        self.identity = Identity(1, b"i" * 16, identity.cluster_id, identity.origin)
        return self._executor.run(self._save)

    def write(self, write: LogWrite) -> Deferred[None]:
        """See ILogStore."""

        def change() -> None:
            if write.reset is not None:
                self._entries, self._purged = {}, write.reset
            if write.truncate_after is not None and self._without != "truncate":
                self._keep(lambda index: index <= (write.truncate_after or 0))
            self._entries.update({entry.index: entry for entry in write.entries})
            self._state = write.hard_state or self._state
            self._save()

        return self._run(change)

    def save_run_ids(self, known_run_ids: Mapping[bytes, RunId]) -> Deferred[None]:
        """See ILogStore."""
        self.known_run_ids = dict(known_run_ids)
        return self._executor.run(self._save)

    def space(self, keep: int) -> Deferred[DiskSpace]:
        """See ILogStore. This store reserves no space, and fails when the disk is full."""
        return self._executor.run(self._files.free, self.location).addCallback(DiskSpace)

    def purge(self, upto: LogId) -> Deferred[None]:
        """See ILogStore."""

        def change() -> None:
            self._purged = upto
            self._keep(lambda index: index > upto.index)
            self._save()

        return self._run(change)

    def _keep(self, wanted: Callable[[int], bool]) -> None:
        self._entries = {index: entry for index, entry in self._entries.items() if wanted(index)}

    def _run(self, change: Callable[[], None]) -> Deferred[Any]:
        done = self._executor.run(change)
        if self._without == "wait":
            # Report the write as durable without waiting for the disk.
            early: Deferred[None] = Deferred()
            early.callback(None)
            return early
        return done

    def read(self, first: int, last: int, max_bytes: int) -> Deferred[list[Entry]]:
        """See ILogStore."""

        def entries() -> list[Entry]:
            if first <= self._purged.index:
                raise LogCompacted(self._purged.index + 1)
            return [self._entries[index] for index in range(first, last + 1)]

        return self._executor.run(entries)

    def close(self) -> Deferred[None]:
        """See ILogStore."""
        return self._executor.run(lambda: None)
