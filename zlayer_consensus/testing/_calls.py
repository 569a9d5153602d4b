"""The calls of a test to the nodes of its ``Cluster``."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, Generic, TypeVar, cast

from .._encoding.raft_types import Request, Response, State
from ..blocking import Calls, MemberCalls

_T = TypeVar("_T")

WAIT_SECONDS: Final = 60.0
"""The default timeout of ``wait_until`` and ``watch``. Without one, a failing test would never end."""


class NodeCalls(Calls[Request, Response], MemberCalls, Generic[Request, Response, State]):
    """The calls of one node of a ``Cluster``, or of its leader.

    :param call: executes a method of the node, given its name and its arguments.
    """

    def __init__(self, call: Callable[..., Any]) -> None:
        self._call_node = call

    def read_state(self, read: Callable[[State], _T], /, *, stale: bool = False, timeout: float | None = None) -> _T:
        """Return ``read(state)``, within ``timeout`` seconds. It is linearizable, unless ``stale`` is set.

        :raises NotLeader, DeadlineExceeded: if there was no leader, or no result, in time.
        """
        return cast("_T", self._call("read_state", read, stale=stale, timeout=timeout))

    def _call(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        return self._call_node(name, *args, **kwargs)

    _administer = _call
