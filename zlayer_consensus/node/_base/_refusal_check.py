"""Reports refusals that do not reach their callers as the application has raised them."""

from __future__ import annotations

from twisted.logger import Logger

from ..._encoding.raft_types import RaftTypes
from ..._encoding.refusals import problem_of_reason
from ...errors import DomainError
from ._local_member import LocalMember
from ._signal import Signal


class RefusalCheck:
    """Logs the first problem with each subclass of ``DomainError``. The call is refused all the same.

    :param types: those of the newest application, which the callers use.
    """

    def __init__(self, me: LocalMember, log: Logger, types: RaftTypes) -> None:
        self._me = me
        self._log = log
        self._types = types
        self._reported: set[str] = set()
        self.warned = Signal[str, str]()
        """A refusal was logged. The arguments are the name of its class, and its problem."""

    def check(self, error: DomainError, running: RaftTypes) -> None:
        """Check the refusal of a command or a query, which the application with the types ``running`` has raised."""
        if type(error).__name__ not in self._reported:
            self.report(error, running.problem_of_refusal(error, self._types))

    def check_reason(self, error: DomainError) -> None:
        """Check a refusal that never keeps its class, and so needs no declaration, like that of ``check_command``."""
        self.report(error, problem_of_reason(error))

    def report(self, error: DomainError, problem: str) -> None:
        """Log the problem with a refusal, unless it is empty."""
        name = type(error).__name__
        if not problem or name in self._reported:
            return
        self._reported.add(name)

        # The problem may quote a value, and events do not show a field that is called "details".
        text = "node {node} cannot pass on the refusal {refusal} as it was raised, and logs this only once: {details}"
        self._log.warn(text, node=self._me.node_id, refusal=name, details=problem)
        self.warned.send(name, problem)
