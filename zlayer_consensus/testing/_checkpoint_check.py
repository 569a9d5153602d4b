"""Keeps the files of machines with checkpoints for a ``Cluster``, and checks what a machine finds in them."""

from __future__ import annotations

import hashlib
import os
import shutil
import tempfile
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple

from ..node import Application, ConsensusNode, SnapshotRestored
from ..storage import IStateDigest
from ._contracts._state_machine import digest_of
from ._node_internals import NodeInternals


class _State(NamedTuple):
    """Each part is empty if the machine cannot give it at once."""

    snapshot_hash: bytes
    digest: bytes

    def differs(self, other: _State) -> bool:
        return any(mine and theirs and mine != theirs for mine, theirs in zip(self, other, strict=True))


class _Checkpoint(NamedTuple):
    application: Application
    record: bytes
    state: _State


class CheckpointCheck:
    """Compares the state from which a node resumes with the one that it had at that checkpoint.

    :param fail: called with the text of a finding.
    """

    def __init__(self, fail: Callable[[str], None]) -> None:
        self._fail = fail
        self._root = ""
        self._last: dict[int, _Checkpoint] = {}

    def directory(self, node_id: int) -> str:
        """Return the path of a node's working directory, which survives a crash."""
        if not self._root:
            self._root = tempfile.mkdtemp(prefix="zconsensus-")
            weakref.finalize(self, shutil.rmtree, self._root, ignore_errors=True)
        return os.path.join(self._root, str(node_id))

    def lose_disk(self, node_id: int) -> None:
        """Delete a node's working directory, if it has one."""
        if self._root:
            shutil.rmtree(self.directory(node_id), ignore_errors=True)

    def watch(self, node_id: int, node: ConsensusNode, application: Application) -> None:
        """Check a node that has not started yet."""
        machine: Any = node.machine

        def taken(record: bytes) -> None:
            if record:  # then the cluster works at the application's version
                self._last[node_id] = _Checkpoint(application, record, _state_of(machine, application.version))

        def changed(change: object) -> None:
            last = self._last.get(node_id)
            if not isinstance(change, SnapshotRestored) or last is None:
                return
            is_comparable = last.application is application and machine.last_checkpoint() == last.record
            if is_comparable and _state_of(machine, application.version).differs(last.state):
                self._fail(
                    f"after a restart of node {node_id}, {type(machine).__qualname__} has another state than at its "
                    "last checkpoint, so commands would be lost or applied twice. It must commit only in checkpoint, "
                    "and open must set all that it has in memory"
                )

        NodeInternals(node).on_checkpoint(taken)
        NodeInternals(node).on_change(changed)


def _state_of(machine: Any, version: int) -> _State:
    snapshot_hash = b""
    with suppress(Exception):  # the node reports a failure when it needs a snapshot or a digest itself
        snapshot_hash = hashlib.sha256(b"".join(machine.snapshot(version))).digest()

    digest = b""
    if IStateDigest.providedBy(machine):
        with suppress(Exception):
            digest = digest_of(machine)
    return _State(snapshot_hash, digest)
