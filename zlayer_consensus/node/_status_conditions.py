"""Waiting until a node is in a certain state."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, TypeVar

from twisted.internet.defer import Deferred, fail
from twisted.internet.error import TimeoutError as DeferredTimeout
from twisted.python.failure import Failure

from .._calls.timeouts import check_timeout
from .._util.deferreds import for_caller
from ..errors import ConsensusError, DeadlineExceeded
from ..status import Status, check_fit
from ._base._observers import Observers

_T = TypeVar("_T")


def wait_at_most(timeout: float | None, clock: Any, what: str, start: Callable[[], Deferred[_T]]) -> Deferred[_T]:
    """Start a wait, and fail it with ``DeadlineExceeded`` after ``timeout`` seconds, unless that is None."""
    try:
        check_timeout(timeout, is_wait=True)
    except ValueError as error:
        return fail(error)

    waiting = start()
    if timeout is None:
        return waiting

    def as_deadline_exceeded(result: Any, seconds: float) -> Any:
        if isinstance(result, Failure) and not result.check(DeferredTimeout, ConsensusError):
            return Failure(DeadlineExceeded(f"waiting for {what}", seconds))
        return result

    return waiting.addTimeout(timeout, clock, onTimeoutCancel=as_deadline_exceeded)


class Wait:
    """``node.wait``: each method returns a Deferred that fires with the :class:`Status` as soon as a condition holds.

    ``timeout`` is in seconds, a day at most; 0 checks once. When it has passed, the Deferred fails with
    :class:`~zlayer_consensus.errors.DeadlineExceeded`. If the node stops first, it fails with
    :class:`~zlayer_consensus.errors.NodeStopped`. There is no default timeout.
    """

    def __init__(self, observers: Observers, clock: Any) -> None:
        """Use ``node.wait`` instead.

        :meta private:
        """
        self._observers = observers
        self._clock = clock

    @for_caller
    def metrics(
        self, predicate: Callable[[Status], bool], *, timeout: float | None = None, what: str = "a condition"
    ) -> Deferred[Status]:
        """Wait until ``predicate(status)`` holds; fires with that status.

        The predicate is called after every step of the node, so it should be fast.

        :param what: names the condition in the error of a timeout.
        :param timeout: seconds; by default there is no limit, and 0 checks once.
        :raises DeadlineExceeded: after that time.
        """
        return wait_at_most(timeout, self._clock, what, lambda: self._observers.until(predicate))

    def applied_index_at_least(self, index: int, *, timeout: float | None = None) -> Deferred[Status]:
        """Wait until the entry at ``index`` is applied; fires with the status.

        :param timeout: seconds; by default there is no limit, and 0 checks once.
        :raises DeadlineExceeded: after that time.
        """
        what = f"{index} to be applied"
        return self.metrics(lambda status: status.last_applied >= index, timeout=timeout, what=what)

    def ready(self, *, timeout: float | None = None) -> Deferred[Status]:
        """Wait until this node is ready (see :attr:`Status.ready`); fires with the status.

        :param timeout: seconds; by default there is no limit, and 0 checks once.
        :raises DeadlineExceeded: after that time.
        """

        def is_ready(status: Status) -> bool:
            check_fit(status)
            return status.ready

        return self.metrics(is_ready, timeout=timeout, what="the node to be ready")

    def state(self, role: str, *, timeout: float | None = None) -> Deferred[Status]:
        """Wait until the node has this ``role``, such as ``leader`` or ``follower``; fires with the status.

        :param timeout: seconds; by default there is no limit, and 0 checks once.
        :raises DeadlineExceeded: after that time.
        """
        return self.metrics(lambda status: status.role == role, timeout=timeout, what=f"the role {role}")

    def voter_ids(self, ids: Iterable[int], *, timeout: float | None = None) -> Deferred[Status]:
        """Wait until the voters are exactly ``ids``, and the configuration is not joint; fires with the status.

        :param timeout: seconds; by default there is no limit, and 0 checks once.
        :raises DeadlineExceeded: after that time.
        """
        wanted = frozenset(ids)

        def met(metrics: Status) -> bool:
            return metrics.voter_ids == wanted and not metrics.joint

        return self.metrics(met, timeout=timeout, what=f"the voters {sorted(wanted)}")
