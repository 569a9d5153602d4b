"""A counter that survives the loss of a machine. Run it with: zconsensus dev counter:Counter"""

from dataclasses import dataclass

import zlayer_consensus as zc


@dataclass
class Counter(zc.Replicated):
    count: int = 0

    @zc.command
    def add(self, step: int) -> int:
        self.count += step
        return self.count

    @zc.query
    def value(self) -> int:
        return self.count
