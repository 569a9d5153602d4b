"""A class that proposes commands in its node's process."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

import zlayer_consensus as zc
from benchmarks._application import Run
from benchmarks._outstanding import COMMAND
from zlayer_consensus.contrib import replicated

__all__ = ["application"]


@dataclass
class Counter(replicated.Replicated):
    """Counts commands, as the class for PySyncObj does."""

    count: int = 0
    length: int = 0

    @replicated.command
    def add(self, command: bytes) -> int:
        self.count += 1
        self.length += len(command)
        return self.count


application = zc.Application(Counter, resource=partial(Run, lambda: Counter.add(COMMAND)))
