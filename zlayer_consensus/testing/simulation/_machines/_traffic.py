"""Observes the messages between the nodes, passes them to the checker, and triggers faults at some of them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from ....network import DigestRequest, IdentifyReply
from ....raft import AppendRequest, HeartbeatReply
from ..._memory_network import MemoryNetwork
from .._base._context import Context
from .._base._trace import Recorder
from .._checks._checker import Checker
from ._host import Host, node_at
from ._working_time import WorkingTime


class Traffic:
    """Observes each request when it is sent and when it arrives, and each reply when it is sent.

    :param hosts: the machines, by node id.
    :param network: the network to watch.
    :param recorder: records every message.
    :param checker: checks the messages of nodes that run on their own disks.
    :param working: measures the cluster's working time from the heartbeats.
    """

    def __init__(
        self,
        context: Context,
        hosts: Mapping[int, Host],
        network: MemoryNetwork,
        recorder: Recorder,
        checker: Checker,
        working: WorkingTime,
    ) -> None:
        self._context = context
        self._hosts = hosts
        self._network = network
        self._recorder = recorder
        self._checker = checker
        self._working = working
        self._triggers: dict[int, tuple[int, bool, Callable[[], object]]] = {}
        network.watch = self._watch
        network.sent = self._sent

    def arm(self, node_id: int, nth: int, fire: Callable[[], object], *, left: bool) -> None:
        """Call a function when a node sends its n-th message from now. Replaces an earlier one.

        :param left: whether to call it just after the message is sent, instead of just before.
        """
        self._triggers[node_id] = (nth, left, fire)

    def disarm(self) -> None:
        """Forget all functions that :meth:`arm` was given."""
        self._triggers.clear()

    def _watch(self, kind: str, source: str, target: str, message: Any) -> None:
        sender = node_at(source)
        receiver = node_at(target)
        if kind == "reply" and self._hosts[receiver].process is None and self._network.addressee in self._hosts:
            receiver = self._network.addressee  # the caller may have found that node at this address
        self._recorder.message(kind, sender, receiver, message)
        if kind == "request" and isinstance(message, DigestRequest):
            self._context.count("digest request")
        if kind == "reply" and self._hosts[receiver].process is None:
            self._check_address(target, message)
        elif self._hosts[sender].own_disk is None and self._hosts[receiver].own_disk is None:
            request = self._network.request
            self._checker.message(kind, sender, receiver, message, request)
            if isinstance(message, HeartbeatReply) and message.term == request.term:
                self._working.heartbeat_acknowledged(self._hosts[sender], receiver, message)
            elif kind == "request" and isinstance(message, AppendRequest):  # the leader may die before it writes them
                term = message.prev.term
                for entry in message.entries:
                    self._working.appended(entry, term)
                    term = entry.term
        elif kind == "reply":
            self._amnesia(self._hosts[sender], self._hosts[receiver], message)
        if self._triggers:
            if kind == "request":
                node_id = sender
            elif kind in ("reply", "error"):
                node_id = receiver
            else:
                node_id = 0
            self._fire(node_id, left=False)

    def _sent(self, address: str) -> None:
        if self._triggers:
            self._fire(node_at(address), left=True)

    def _check_address(self, address: str, message: Any) -> None:
        """Check that a node that is reached at another node's address does nothing but identify itself."""
        if not isinstance(message, IdentifyReply):
            raise self._checker.violated("addresses", f"another node responds at {address}: {message}")

    def _amnesia(self, sender: Host, receiver: Host, message: Any) -> None:
        """Check that a node with a wiped or copied disk neither sends nor receives a vote or an ack (H-29).

        It may still receive the reply to a request that it sent while it had its own disk, if it ever had one.
        """
        counts = getattr(message, "granted", False) or getattr(message, "success", False)
        if counts and (receiver.own_disk is not None or sender.is_copy):
            text = f"node {receiver.node_id} replies to node {sender.node_id}, and one has lost its disk: {message}"
            raise self._checker.violated("amnesia", text)

    def _fire(self, node_id: int, *, left: bool) -> None:
        trigger = self._triggers.get(node_id)
        if trigger is not None and trigger[1] is left:
            if trigger[0] > 1:
                self._triggers[node_id] = (trigger[0] - 1, *trigger[1:])
            else:
                del self._triggers[node_id]
                trigger[2]()
