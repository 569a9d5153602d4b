"""The context that all parts of a run share: the plan, the time, and event reporting."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from random import Random
from typing import Any

from twisted.python.failure import Failure

from .._plans._plan import Plan
from ._time import Timeline
from ._trace import Recorder


class Context:
    """The plan and the time of a run, its phase, and the events that its parts report.

    :param plan: the plan that is run.
    :param timeline: the simulated time.
    :param recorder: records the events for the trace.
    """

    def __init__(self, plan: Plan, timeline: Timeline, recorder: Recorder) -> None:
        self.plan = plan
        self.knobs = plan.knobs
        self.config = plan.knobs.config
        self.timeline = timeline
        self.counts: Counter[str] = Counter()
        """How often each kind of event happened."""
        self.harmed = 0
        """How many faults hit a process, a disk, a clock or a link."""
        self.is_converging = False
        """Whether the convergence phase has started: there are no further faults, and clients start no operations."""
        self.release = 0
        """Which of the scenario's versions is being deployed. It is never a broken one."""
        self.newest = 0
        """The latest version that was deployed, apart from broken ones."""
        self.broken: set[int] = set()
        """The versions that were deployed, and make their members unfit."""
        self.timers_held = False
        """Whether leaders are kept from appending timer entries, and from starting tasks."""
        self._recorder = recorder
        self._error: BaseException | None = None

    # Events

    def trace(self, what: str, *fields: object) -> None:
        """Report an event that belongs in the trace: a fault, or an operation of a client."""
        self._recorder.event(what, fields)

    def count(self, what: str, amount: int = 1) -> None:
        """Count an event."""
        self.counts[what] += amount

    def harm(self, what: str) -> None:
        """Count a fault that has hit a process, a disk, a clock or a link."""
        self.counts[what] += 1
        self.harmed += 1

    def crashed(self, failure: Failure) -> None:
        """Report an unexpected exception. The first one ends the run after the current event."""
        if self._error is None:
            self._error = failure.value

    def check(self) -> None:
        """Raise the exception that was reported, if there is one."""
        if self._error is not None:
            error = self._error
            self._error = None
            raise error

    # Time

    def begin_convergence(self) -> None:
        """Start the convergence phase."""
        self.is_converging = True

    def later(self, delay: float, call: Callable[..., object], *args: Any) -> None:
        """Call a function after ``delay`` seconds, unless the convergence phase has started by then."""
        self.timeline.later(delay, lambda: None if self.is_converging else call(*args))

    def span(self, random: Random) -> float:
        """Draw how many seconds a fault lasts: from a moment to several election timeouts."""
        return self.config.election_timeout_max * random.choice((0.01, 0.3, 1.0, 3.0)) * random.random()

    def long_span(self, random: Random) -> float:
        """Draw how many seconds a fault of the network lasts: usually long enough for an election."""
        return self.config.election_timeout_max * random.choice((0.3, 1.5, 3.0)) * (0.3 + random.random())
