"""Verifies the backups that commands read."""

from __future__ import annotations

from typing import BinaryIO

from ..errors import ExitCode
from ..storage import BackupDamage, BackupFile
from ._exit import CommandFailed
from ._output import Output


def verified(file: BinaryIO, source: str, out: Output, doing: str = "verifying") -> BackupFile:
    """Read and verify a whole backup, and show the progress.

    :param source: where it comes from, for errors.
    :raises CommandFailed: if it is damaged.
    """
    try:
        backup = BackupFile(file)
        with out.progress(backup.snapshot_bytes, doing) as advance:
            backup.verify(advance)
    except BackupDamage as error:
        raise CommandFailed(f"{source}: {error}", ExitCode.DATA_DAMAGED) from error
    return backup
