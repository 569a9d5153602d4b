"""The models that the classes of ``_ledger`` import."""

from __future__ import annotations

from pydantic import BaseModel


class Entry(BaseModel):
    """With a default, a call says which fields were set."""

    item: str
    note: str = ""
