"""What classes add to ``Cluster``: tasks that run only on request, and calls between releases."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from ..._encoding.raft_types import Call
from ..._seam import ClusterPlugin, NodeInternals, Wait
from ...errors import DeadlineExceeded, DomainError
from ...node import Application, ConsensusNode

_READY_SECONDS = 30.0


class Classes(ClusterPlugin):
    """The plugin of replicated classes."""

    compares_replicas = False  # only the leader runs the methods

    def is_for(self, application: Application) -> bool:
        """Return whether the application is a class."""
        return application.description is not None

    def started(self, node: ConsensusNode) -> None:
        """Keep the node from running tasks by itself."""
        choose_tasks(node, lambda _task: None)

    def deployed(self, node: ConsensusNode, new: Application, former: Sequence[Application], wait: Wait) -> None:
        """Wait until the release works. The nodes themselves compare its enums."""
        with suppress(DeadlineExceeded):  # there is no majority
            wait(node.wait.ready(timeout=_READY_SECONDS))

    def send(self, call: Any, own: Application, releases: Sequence[Application], send: Callable[[Any], Any]) -> Any:
        """Convert a call of another release, and its result, as a client would."""
        maker: Any = own
        if isinstance(call, Call):
            maker = next((each for each in releases if _has_method(each, call)), own)
        if maker.types is own.types:
            return send(call)
        return maker.types.call_other(own.types, call, send)

    def pending_tasks(self, node: ConsensusNode) -> list[Any]:
        """Ask the machine."""
        return list(node.machine.pending_tasks())

    def run_tasks(
        self, node: ConsensusNode, substitutes: Mapping[str, Callable[..., object]], max_bytes: int, wait: Wait
    ) -> list[BaseException]:
        """Run each task, and propose the command that ends it."""
        failed = []
        for task in node.machine.all_tasks(substitutes):
            ending, error = task.run(max_bytes)
            wait(node.propose(node.machine.definition.types.decode_request(ending)))
            if error is not None and not isinstance(error, DomainError):
                failed.append(error)
        return failed


def choose_tasks(node: ConsensusNode, choose: Callable[[Any], Any]) -> None:
    """Have a running node pass each task that is due to ``choose``, and run what that returns, if anything."""
    processor: Any = NodeInternals(node).processor
    processor.choose_tasks(choose)


def _has_method(application: Application, call: Call) -> bool:
    cls = application.types.request
    return isinstance(cls, type) and call.method.owner in cls.__mro__
