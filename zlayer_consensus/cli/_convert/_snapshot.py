"""The old snapshot from which a new backup is made, and how to get it from a backup of version 0.1.0 or later."""

from __future__ import annotations

from typing import Final, NamedTuple

from ... import node  # which imports its modules when they are used
from ...errors import ExitCode
from ...node import shapes_in
from ...raft import SnapshotPoint
from ...storage import BackupFile
from .._converter import OldState
from .._exit import CommandFailed

_VERSION_0_1: Final = "d940daaa"
_VERSION_0_2: Final = "d0efadf6"


class OldSnapshot(NamedTuple):
    """A snapshot after which no command or timer was applied.

    :param commit: a commit of zlayer-consensus that reads it.
    :param point: the last entry that the data has.
    :param sessions: the chunks of the session table, in the present form.
    :param member: the member whose data it is. None for a backup of a running cluster, which lacks nothing.
    """

    commit: str
    cluster_id: bytes
    cluster_name: str
    point: SnapshotPoint
    sessions: list[bytes]
    state: OldState
    member: int | None


class NeedsOldVersion(CommandFailed):
    """The log has commands after the snapshot. Today's code might give them other results than they had."""

    def __init__(self, commit: str, then: str) -> None:
        super().__init__(
            "the log has commands or timers that no snapshot includes, and only the version that wrote them can apply "
            f"them. Run the cluster once more with the commit {commit} of zlayer-consensus, and {then}. Convert that",
            ExitCode.OUTDATED,
        )


def read_backup(backup: BackupFile) -> OldSnapshot:
    """Return the snapshot in a verified backup of version 0.1.0 or 0.2.0.

    :raises NeedsOldVersion: if it has commands after the snapshot.
    """
    newest = backup.end.membership
    is_of_0_2 = newest.levels.toolkit >= 3 or "migrations" in shapes_in(newest.schema)
    commit = _VERSION_0_2 if is_of_0_2 else _VERSION_0_1
    header = backup.header
    if backup.has_commands or header.manifest is None:
        raise NeedsOldVersion(commit, "take a backup while it runs, or stop it cleanly, with SIGTERM")

    recorded = header.snapshot.membership
    chunks = backup.snapshot_chunks()
    sessions = list(node.read_sessions(chunks).snapshot())
    state = OldState(chunks, shapes_in(recorded.schema), recorded.levels.application, recorded.levels.toolkit)
    return OldSnapshot(commit, header.cluster_id, header.cluster_name, backup.end, sessions, state, header.stale_of)
