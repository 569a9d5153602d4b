"""A thread that finds out which function blocks the event loop, while it does."""

from __future__ import annotations

from threading import Event, Thread, current_thread
from typing import Any, Final

from twisted.internet.interfaces import IReactorFromThreads
from twisted.logger import Logger

from ..._util.threads import blocking_call
from .._base._context import NodeContext, Part
from ._loop_lag import LoopProbe

_STEP_SECONDS: Final = 0.4
"""The watchdog acts when the probe is late by two such steps. The probe is due at most 0.25 s after the loop was
blocked, so a blocking function is found within about a second."""
_REPEAT_SECONDS: Final = 600.0
"""The stack of one function is logged at most this often."""

_log = Logger(namespace="zlayer_consensus.node")
"""The watchdog does not use the node's own log, which may be used only in the reactor's thread. Besides, clients
without permissions can read that log's events, and must not see a stack."""


class Watchdog(Part):
    """Notices when a ``LoopProbe`` is overdue. It does nothing without a real reactor, or if the probe is off.

    It cannot see C code that holds the GIL. That, and a suspended process, are reported only as a stall.
    """

    def __init__(self, node: NodeContext, reactor: Any, probe: LoopProbe) -> None:
        super().__init__(node)
        self._reactor = reactor
        self._probe = probe
        self._stopped = Event()
        self._thread: Thread | None = None
        self._logged: dict[str, float] = {}
        """When the stack of each function was logged last."""

    def start(self) -> None:
        """Start the thread when the reactor runs. The program may fork before that, or run it in another thread."""
        if IReactorFromThreads.providedBy(self._reactor) and self._config.loop_probe_interval_ms:
            self._clock.callLater(0, self._start_thread)

    def stop(self) -> None:
        """End the thread."""
        self._stopped.set()
        if self._thread is not None:
            self._thread.join(_STEP_SECONDS)  # it ends at once, unless it is writing to a log that blocks

    def _start_thread(self) -> None:
        name = f"watchdog of node {self._me.node_id}"
        self._thread = Thread(target=self._watch, args=(current_thread(),), name=name, daemon=True)
        self._thread.start()

    def _watch(self, loop: Thread) -> None:
        """Wait until the probe is overdue, then report the function that the thread ``loop`` is executing.

        The wait has two steps. After the whole process was suspended, the probe looks overdue at the end of the first
        step, although nothing blocks the loop. The second step gives the loop time to run the probe.
        """
        reported_due = None
        while True:
            due = self._probe.due
            until_due = max(0.0, due - self._clock.seconds())
            if self._stopped.wait(until_due + _STEP_SECONDS):
                return
            if self._probe.due != due or reported_due == due:
                continue  # the probe has run, or this stall was already reported

            since = self._clock.seconds() - _STEP_SECONDS
            if self._stopped.wait(_STEP_SECONDS):
                return

            call = blocking_call(loop)
            if call is not None and self._probe.due == due:
                function, stack = call
                reported_due = due
                self._reactor.callFromThread(self._report, function, since)
                self._log_stack(function, stack)

    def _log_stack(self, function: str, stack: str) -> None:
        now = self._clock.seconds()
        if function not in self._logged or now > self._logged[function] + _REPEAT_SECONDS:
            self._logged[function] = now
            text = (
                "node {node} sends no heartbeats and no responses, because {function} blocks its event loop:\n{stack}"
            )
            _log.warn(text, node=self._me.node_id, function=function, stack=stack)

    def _report(self, function: str, since: float) -> None:
        if not self._lifecycle.over:
            self._node.slow_functions.blocked(function, since)
