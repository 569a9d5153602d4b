"""Verifies published snapshots in the background, in small steps. Everything here blocks."""

from __future__ import annotations

import posixpath
from collections.abc import Iterator
from typing import NamedTuple

from ...errors import StorageCorrupt, StorageError
from ...raft import LogId
from ..interfaces import Manifest
from .files import SnapshotDirectory
from .parts import verify_steps


class ScrubProgress(NamedTuple):
    """The result of one step.

    :param size: number of bytes read.
    :param path: the file that was read.
    :param last: whether this was the last step for the snapshot.
    :param missing: whether the snapshot was deleted.
    """

    size: int = 0
    path: str = ""
    last: bool = False
    missing: bool = False


class SnapshotScrub:
    """Verifies one snapshot after another. Deletions use the same thread, so no snapshot is deleted during a step."""

    def __init__(self, directory: SnapshotDirectory) -> None:
        self._directory = directory
        self._path = ""
        self._steps: Iterator[tuple[str, int]] = iter(())

    def step(self, position: LogId, directory: str, known: Manifest | None, max_bytes: int) -> ScrubProgress:
        """Verify the next chunk of a snapshot.

        :param directory: the directory of the snapshot.
        :param known: the manifest of the snapshot, if it is known.
        :raises StorageCorrupt: if the snapshot is damaged.
        """
        if directory != self._path:
            self._path, self._steps = directory, self._verified(position, directory, known, max_bytes)
        size, path = 0, ""
        try:
            while size < max_bytes:
                path, read = next(self._steps)
                size += read
        except StopIteration:
            self._path = ""
            return ScrubProgress(size, path, last=True)
        except StorageError:
            self._path = ""
            if self._directory.files.exists(directory):
                raise
            return ScrubProgress(size, directory, last=True, missing=True)
        return ScrubProgress(size, path)

    def _verified(
        self, position: LogId, path: str, known: Manifest | None, chunk_bytes: int
    ) -> Iterator[tuple[str, int]]:
        directory = self._directory
        manifest = directory.load(position)
        if known is not None and manifest != known:
            reason = "the manifest has changed"
            raise StorageCorrupt(posixpath.join(path, "manifest"), 0, reason, 1, position.index)
        yield posixpath.join(path, "manifest"), 0
        for part in range(len(manifest.parts)):
            part_path = posixpath.join(path, str(part))
            for read in verify_steps(directory.files, part_path, manifest, part, chunk_bytes):
                yield part_path, read
