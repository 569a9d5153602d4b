"""A client that appends to a ledger and reads it all the time.

Several versions of the package run a copy of this file, so it imports nothing else from ``tests``.
"""

from __future__ import annotations

import itertools
import json
import time
from collections.abc import Callable
from pathlib import Path

import zlayer_consensus as zc
from zlayer_consensus.errors import ConsensusError

BURSTS = "bursts"
"""While this file exists beside the module, programs in the nodes may make bursts of calls."""


def keep_calling(append: Callable[[str, float | None], None], count: Callable[[], int], name: str) -> None:
    """Print where the package is, and then a line for each write and the read after it, until killed."""
    print(json.dumps(zc.__file__), flush=True)
    for number in itertools.count():
        item, outcome = f"item-{name}-{number}{'!' * (number % 10 == 9)}", "acknowledged"
        is_hurried = number % 10 == 4  # so that some time out; all others have to get their outcome
        usual = 60 if Path(__file__).with_name(BURSTS).exists() else None  # bursts can overload a busy machine
        try:
            append(item, 0.005 if is_hurried else usual)
        except zc.DomainError:
            outcome = "failed"
        except ConsensusError as error:
            if not is_hurried:
                raise
            outcome = "unknown" if error.may_have_happened else "failed"
        assert is_hurried or (outcome == "failed") == item.endswith("!"), f"the write of {item} is {outcome}"
        written_at = time.monotonic()
        size = count()
        print(json.dumps([item, outcome, written_at, size, time.monotonic()]), flush=True)
        time.sleep(0.05)
