"""What the two caches of host names share: that for Twisted, and that for threads and asyncio."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Final

CACHE_SECONDS: Final = 10.0
"""Seconds after which the next use of a name starts a new lookup. The cached result is used in the meantime."""
RETRY_SECONDS: Final = 1.0
"""Seconds between a failed lookup and the next one."""


def start_lookup(look_up: Callable[[], None]) -> None:
    """Call a function in a new thread, for which the process does not wait: a lookup cannot be interrupted.

    :raises RuntimeError: if no thread can be started.
    """
    threading.Thread(target=look_up, name="name lookup", daemon=True).start()
