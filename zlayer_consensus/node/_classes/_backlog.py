"""The commands that wait for the worker. Those that would be late are refused, so that the others succeed."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from itertools import chain
from math import inf
from statistics import median
from typing import Final

from ..._encoding.method_calls import OWN_PREFIX, method_in
from ...errors import Overloaded
from ...raft import NewEntry
from .._base._clock import Timer
from .._base._context import NodeContext, Part
from .._base._problems import Found
from .._execution._proposal import Proposal
from ._problems import TOO_MANY_COMMANDS

_SAMPLES: Final = 5
"""The cost of a method is the median of so many batches, so that a single slow call gets nothing refused."""
_ON_ARRIVAL, _LATER = 0.75, 0.9
"""The part of its timeout within which a call has to be done. The rest is for errors of the estimate, and its reply."""
_HARMLESS_SECONDS: Final = 0.05
"""A queue that takes no longer than this is not examined."""
_REST_PER_CALL: Final = 2e-5
"""The seconds between two examinations, for each waiting call: about ten times as long as they take."""
_SHOWN_SECONDS: Final = 60.0


class Backlog(Part):
    """Estimates when each waiting command would be done, from what its method and those before it have cost lately.

    :param running: returns the commands that the worker has been given, and has not completed.
    :param is_new: returns whether a command would run, and is no repetition of one that has.
    """

    def __init__(
        self, node: NodeContext, running: Callable[[], Iterable[Proposal]], is_new: Callable[[NewEntry], bool]
    ) -> None:
        super().__init__(node)
        self.queue: deque[Proposal] = deque()
        self._running = running
        self._is_new = is_new
        self._samples = defaultdict[str, deque[float]](lambda: deque([0.0] * _SAMPLES, _SAMPLES))
        self._costs: dict[str, float] = {}
        self._timer = Timer(node.clock, self._examine)
        self._examined_at = 0.0

    def measured(self, method: str, seconds: float) -> None:
        """Note how long a call of a method has held up the queue, on average in one batch."""
        samples = self._samples[method]
        samples.append(seconds)
        self._costs[method] = median(samples)

    def check(self) -> None:
        """Refuse soon what would be late. Call this when the queue or the costs have changed."""
        if len(self.queue) > 1 and len(self.queue) * max(self._costs.values(), default=0) > _HARMLESS_SECONDS:
            self._timer.start_by(self._examined_at + len(self.queue) * _REST_PER_CALL)

    def _examine(self) -> None:
        """Refuse the calls that would be late. Checking each is expensive, so first see whether any could be."""
        now, running = self._clock.seconds(), list(self._running())
        longest = (len(running) + len(self.queue)) * max(self._costs.values())
        if now + longest > min([each.submitted_at + _ON_ARRIVAL * each.timeout for each in self.queue], default=inf):
            self._refuse_late(now, running)
        self._examined_at = now

    def _refuse_late(self, now: float, running: list[Proposal]) -> None:
        costs = self._costs
        done_at = now + sum(costs.get(method_in(each.entry.payload), 0) for each in running)
        # A repetition costs nothing. It goes right behind its original, or to the front if that has left the queue.
        front, late = list[Proposal](), list[Proposal]()
        places: dict[object, list[Proposal]] = dict.fromkeys(map(_key, running), front)
        kept = [front]
        for proposal in self.queue:
            method, key = method_in(proposal.entry.payload), _key(proposal)
            if proposal.called or key in places or not self._is_new(proposal.entry):
                places.get(key, front).append(proposal)
                continue
            share = _ON_ARRIVAL if proposal.submitted_at > self._examined_at else _LATER
            end, is_exempt = done_at + costs.get(method, 0), len(kept) == 1 or method.startswith(OWN_PREFIX)
            if end > proposal.submitted_at + share * proposal.timeout and not is_exempt:
                late.append(proposal)
            else:
                done_at, places[key] = end, [proposal]
                kept.append(places[key])
        self.queue = deque(chain.from_iterable(kept))
        if late:
            text = f"refuses commands, because those that wait take {done_at - now:.1f} s"
            self._problems.report(Found(TOO_MANY_COMMANDS, text), _SHOWN_SECONDS)
        for proposal in late:
            proposal.fail(Overloaded("commands that can run in time", len(self.queue)))


def _key(proposal: Proposal) -> object:
    """Return a value that only a call and its repetitions have."""
    return (proposal.entry.session, proposal.entry.sequence) if proposal.entry.session else proposal
