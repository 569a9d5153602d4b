"""The lives of a data directory, one per start. They show whether two nodes use copies of one directory."""

from __future__ import annotations

from typing import NamedTuple

__all__ = ["LIFE_ID_BYTES", "MAX_LIFE_IDS", "NO_LIFE", "Life"]

LIFE_ID_BYTES = 8
MAX_LIFE_IDS = 8
"""How many ids are kept. Of earlier lives only the count is known."""


class Life(NamedTuple):
    """The time between two starts of a node on one data directory.

    :param count: the number of starts on this directory, including this one.
    :param ids: the random ids of this life and of earlier ones, newest first, each of :data:`LIFE_ID_BYTES`; at most
        :data:`MAX_LIFE_IDS`. An unknown id is all zeros.
    """

    count: int  # type: ignore[assignment]  # hides tuple.count, which is not needed
    ids: bytes

    def next(self, life_id: bytes, skipped: int = 0) -> Life:
        """Return the next life, after ``skipped`` unknown ones."""
        ids = life_id + bytes(LIFE_ID_BYTES * skipped) + self.ids
        return Life(self.count + skipped + 1, ids[: LIFE_ID_BYTES * MAX_LIFE_IDS])

    def continues(self, other: Life) -> bool:
        """Return whether ``other`` is this life or an earlier one of the same directory, as far as is known.

        If not, ``other`` is later, or belongs to a copy of the directory that was started separately.
        """
        ago = self.count - other.count
        if ago < 0:
            return False
        known = self.ids[ago * LIFE_ID_BYTES : (ago + 1) * LIFE_ID_BYTES]
        return not any(known) or known == other.ids[:LIFE_ID_BYTES]

    def __str__(self) -> str:
        """Return count and id, as logs and errors show them."""
        return f"{self.count} ({self.ids[:LIFE_ID_BYTES].hex()})"


NO_LIFE = Life(0, b"")
"""Stands for a node whose life is unknown. Every life continues it."""
