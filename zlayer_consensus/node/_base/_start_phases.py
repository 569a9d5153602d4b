"""Says what a starting node is doing, since that can take minutes with a large state or a long log."""

from __future__ import annotations

from typing import Final

from twisted.logger import Logger

from ._clock import NodeClock, Timer
from ._local_member import LocalMember

_FIRST_SECONDS: Final = 1.0
"""A quicker start logs no phase."""
_REPEAT_SECONDS: Final = 5.0


class StartPhases:
    """Keeps the phase of the start for the status, and logs it regularly while the start lasts."""

    def __init__(self, me: LocalMember, clock: NodeClock, log: Logger) -> None:
        self._me = me
        self._log = log
        self._timer = Timer(clock, self._log_phase)
        self.present = ""
        """What the node is doing; empty before and after its start."""

    def begin(self, phase: str) -> None:
        """Note what the node does next, such as ``loading its snapshot``."""
        if not self.present:
            self._timer.start(_FIRST_SECONDS)
        self.present = phase

    def end(self) -> None:
        """Note that the start is over."""
        self.present = ""
        self._timer.cancel()

    def _log_phase(self) -> None:
        self._log.info("node {node} is still starting: it is {phase}", node=self._me.node_id, phase=self.present)
        self._timer.start(_REPEAT_SECONDS)
