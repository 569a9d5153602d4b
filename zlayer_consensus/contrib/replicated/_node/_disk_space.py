"""The disk space that a database needs beyond that of any node."""

from __future__ import annotations

from collections.abc import Iterator

from ...._seam import DISK_LOW, ProcessorParts, is_disk_low
from ....node import DetectedProblem
from ....status import Status

_SNAPSHOT_FACTOR = 2.25
"""A snapshot of a database takes twice its size: for a temporary copy, and for itself. The rest is for growth."""
SPARE_SNAPSHOTS = 3
"""See ``CommandProcessor.spare_snapshots``. A disk of seven times the database has about that much to spare, and heavy
writes during a snapshot need all of it. It also exceeds the factor above, so that a long log causes no alarm."""


def find_lack_of_space(parts: ProcessorParts, status: Status) -> Iterator[DetectedProblem]:
    """Yield a problem if the next snapshot of a database would not fit, although the node itself has enough space."""
    spare = parts.space.spare
    if spare is None or status.free_bytes is None or is_disk_low(status):
        return

    needed = int(_SNAPSHOT_FACTOR * (status.state_bytes or 0))
    if needed and spare < needed:
        text = f"has {max(0, spare):,} bytes of disk to spare, and a snapshot of its database needs {needed:,}"
        yield DetectedProblem(DISK_LOW, text, remedy="enlarge the volume to seven times the database, plus 1 GB")
