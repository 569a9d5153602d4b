"""The models that the classes of ``_ledger`` import. Version 0.4.0 does not count this module as part of a release."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from pydantic import BaseModel

from zlayer_consensus.raft import TOOLKIT_LEVEL

if TYPE_CHECKING or TOOLKIT_LEVEL >= 4:

    class Entry(BaseModel):
        """With a default, a call says which fields were set, but only once all members can read that."""

        item: str
        note: str = ""

else:  # 0.3.0 does not support pydantic

    @dataclass
    class Entry:
        item: str
        note: str = ""
