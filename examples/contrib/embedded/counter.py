"""A counter that survives the loss of a machine. Run it with: zconsensus dev counter:Counter"""

from dataclasses import dataclass

from zlayer_consensus.contrib import replicated


@dataclass
class Counter(replicated.Replicated):
    count: int = 0

    @replicated.command
    def add(self, step: int) -> int:
        self.count += step
        return self.count

    @replicated.query
    def value(self) -> int:
        return self.count
