"""The lives of a data directory, one per start. They show whether two nodes use copies of one directory."""

from __future__ import annotations

from typing import NamedTuple

__all__ = ["MAX_NONCES", "NONCE_BYTES", "NO_RUN_ID", "RunId"]

NONCE_BYTES = 8
MAX_NONCES = 8
"""How many ids are kept. Of earlier lives only the count is known."""


class RunId(NamedTuple):
    """The time between two starts of a node on one data directory.

    :param count: the number of starts on this directory, including this one.
    :param ids: the random ids of this life and of earlier ones, newest first, each of :data:`NONCE_BYTES`; at most
        :data:`MAX_NONCES`. An unknown id is all zeros.
    """

    count: int  # type: ignore[assignment]  # hides tuple.count, which is not needed
    ids: bytes

    def next(self, nonce: bytes, skipped: int = 0) -> RunId:
        """Return the next life, after ``skipped`` unknown ones."""
        ids = nonce + bytes(NONCE_BYTES * skipped) + self.ids
        return RunId(self.count + skipped + 1, ids[: NONCE_BYTES * MAX_NONCES])

    def continues(self, other: RunId) -> bool:
        """Return whether ``other`` is this life or an earlier one of the same directory, as far as is known.

        If not, ``other`` is later, or belongs to a copy of the directory that was started separately.
        """
        ago = self.count - other.count
        if ago < 0:
            return False
        known = self.ids[ago * NONCE_BYTES : (ago + 1) * NONCE_BYTES]
        return not any(known) or known == other.ids[:NONCE_BYTES]

    def __str__(self) -> str:
        """Return count and id, as logs and errors show them."""
        return f"{self.count} ({self.ids[:NONCE_BYTES].hex()})"


NO_RUN_ID = RunId(0, b"")
"""Stands for a node whose life is unknown. Every life continues it."""
