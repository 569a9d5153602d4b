"""The ids of a node that comes back without its data."""

from __future__ import annotations

from typing import Final

GENERATION: Final = 1000
"""The successor of node 2 is node 1002, and its successor node 2002. Ids that people choose are rarely among these."""


def follows(node_id: int, earlier: int) -> bool:
    """Return whether an id is an earlier one, or that of one of its successors."""
    return node_id >= earlier and (node_id - earlier) % GENERATION == 0
