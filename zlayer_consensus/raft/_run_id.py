"""Run ids. A data directory gets a new one at each start, which reveals copies of the directory and rollbacks."""

from __future__ import annotations

from typing import Annotated, NamedTuple

from .._encoding.validation import U64, Rule

NONCE_BYTES = 8
MAX_NONCES = 8
"""How many random ids are kept. Earlier runs are only counted."""
_WHOLE_NONCES = Rule(
    lambda ids: len(ids) % NONCE_BYTES == 0 and len(ids) <= MAX_NONCES * NONCE_BYTES,
    f"at most {MAX_NONCES} ids of {NONCE_BYTES} bytes each",
)


class RunId(NamedTuple):
    """Identifies one run of a node on a data directory, from a start to the next.

    :param count: the number of starts on this directory, including this one.
    :param ids: the random ids of this run and of earlier ones, newest first, each of :data:`NONCE_BYTES`; at most
        :data:`MAX_NONCES`. An unknown id is all zeros.
    """

    count: U64  # type: ignore[assignment]  # hides tuple.count, which is not needed
    ids: Annotated[bytes, _WHOLE_NONCES]

    def next(self, nonce: bytes, skipped: int = 0) -> RunId:
        """Return the id of the next run, after ``skipped`` unknown runs.

        :param nonce: 8 random bytes.
        """
        ids = nonce + bytes(NONCE_BYTES * skipped) + self.ids
        return RunId(self.count + skipped + 1, ids[: NONCE_BYTES * MAX_NONCES])

    def continues(self, other: RunId) -> bool:
        """Return whether ``other`` is this run or an earlier one of the same directory, as far as is known.

        If not, ``other`` is later, or belongs to a copy of the directory that was started separately.

        :meta private:
        """
        runs_ago = self.count - other.count
        if runs_ago < 0:
            return False

        start = runs_ago * NONCE_BYTES
        recorded = self.ids[start : start + NONCE_BYTES]
        is_unknown = not any(recorded)
        return is_unknown or recorded == other.ids[:NONCE_BYTES]

    def __str__(self) -> str:
        """Return count and id, as logs and errors show them."""
        return f"{self.count} ({self.ids[:NONCE_BYTES].hex()})"


NO_RUN_ID = RunId(0, b"")
"""An unknown run id. Every run id continues it."""
