"""The headers of a write in a session."""

from __future__ import annotations

from typing import Any


def session_headers(opened: dict[str, Any], sequence: int | str = 1) -> dict[str, str]:
    """Return the headers for a write in the session that a reply of ``POST /v1/sessions`` describes."""
    return {
        "X-ZLayer-Cluster": opened["cluster_id"],
        "X-ZLayer-Session": str(opened["session"]),
        "X-ZLayer-Sequence": str(sequence),
    }
