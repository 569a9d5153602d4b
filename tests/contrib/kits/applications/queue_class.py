"""A queue of jobs as a class."""

from __future__ import annotations

from dataclasses import dataclass, field

import zlayer_consensus as zc
from tests.kits.applications.queue_machine import DURING_EVALUATION
from zlayer_consensus.contrib import replicated


@dataclass
class Queue(replicated.Replicated):
    jobs: list[str] = field(default_factory=list)

    @replicated.command
    def put(self, jobs: list[str], after: float = 0) -> None:
        if after:
            self.timers.set(Queue.put(jobs), after=after)
        else:
            self.jobs = jobs

    @replicated.query
    def is_none_of(self, unwanted: list[list[str]]) -> bool:
        return self.jobs not in unwanted

    @replicated.query
    def matching(self, prefix: str = "") -> list[str]:
        for each in DURING_EVALUATION:
            each()
        if "closed" in self.jobs:
            raise zc.DomainError("closed", "the queue is closed")
        return [each for each in self.jobs if each[0] and each.startswith(prefix)]
