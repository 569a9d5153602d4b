"""The faults that only a class can have."""

from __future__ import annotations

from functools import partial
from random import Random

from ...._seam import FaultParts
from ._process import of_class
from ._threads import Traps

PAUSE_LIMITS = 10
"""After a timer has reached ``method_timeout``, its method pauses for this many times that limit."""
_RETRY_SECONDS = 1.0
"""How long such a timer waits before it runs again."""


class ClassFaults:
    """Faults between the evaluation of a call and its applying."""

    def __init__(self, parts: FaultParts, traps: Traps) -> None:
        self._context = parts.context
        self._cluster = parts.cluster
        self._network = parts.network
        self._quorums = parts.quorums
        self._workload = parts.workload
        self._skip = parts.skip
        self._traps = traps

    def fail_transfer(self, random: Random) -> None:
        """Start a transfer while the leader evaluates a command, to a voter that it cannot reach."""

        def transfer(node_id: int) -> None:
            leader = self._cluster.hosts[node_id]
            others = sorted(self._quorums.committed().voters - {node_id})
            process = leader.process
            if process is None or not others:
                return
            target = self._cluster.hosts[random.choice(others)]
            seconds = self._context.config.election_timeout_max
            self._context.harm("transfer during a command")
            self._context.trace("transfer during a command", f"from node {node_id} to node {target.node_id}")
            self._context.later(
                1.5 * seconds, self._network.reconnect, self._network.partition([leader.address], [target.address])
            )
            ask = partial(process.node.transfer_leadership, target.node_id, timeout=2 * seconds)
            process.clock.enter(lambda: self._cluster.ask(process, "transfer", ask()))

        self._traps.after_command.append(transfer)

    def slow_apply(self, random: Random) -> None:
        """Let the leader apply its entries long after their commit, while clients repeat their calls."""
        for host in self._cluster.leaders()[:1]:
            assert host.process is not None
            seconds = self._context.long_span(random)
            self._context.harm("slow apply")
            self._context.trace("slow apply", f"node {host.node_id} for {seconds:.3f} s")
            of_class(host.process).threads.slow_apply_until = self._context.timeline.now + seconds
            self._workload.focus(host, seconds, repeats=True)

    def hanging_timer(self, random: Random) -> None:
        """Let the next timer hang beyond ``method_timeout``, and until its method is due again."""
        context = self._context
        limit = self._context.config.method_timeout
        unit = context.config.election_timeout_min

        def hang(node_id: int) -> None:
            process = self._cluster.hosts[node_id].process
            if process is not None and not context.is_converging:
                context.harm("hanging timer")
                context.trace("hanging timer", f"node {node_id}")
                of_class(process).threads.hang = limit + unit * random.uniform(2, 4)
                context.later(limit + unit / 2, self._skip, PAUSE_LIMITS * limit + _RETRY_SECONDS)

        if limit <= 2 * unit:  # no command runs until the limit, and a longer one would take up much of the run
            self._traps.after_timer.append(hang)
