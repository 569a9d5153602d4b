"""Operator mistakes: a copy of a disk runs beside the original, or an outdated disk is restored (H-29)."""

from __future__ import annotations

from random import Random

from ....storage import read_run_ids
from ..._simfs import SimulatedFileSystem
from .._base._context import Context
from .._checks._quorums import Quorums
from .._machines._cluster import SimulatedCluster
from .._machines._host import LOG, Host
from ._disk import DiskFaults

_TRIES = 20


class CopyFaults:
    """Faults of copied and outdated disks.

    :param disks: chooses the nodes, and restores or discards their disks.
    """

    def __init__(self, context: Context, cluster: SimulatedCluster, quorums: Quorums, disks: DiskFaults) -> None:
        self._context = context
        self._cluster = cluster
        self._quorums = quorums
        self._disks = disks

    def copied_disk(self, random: Random) -> None:
        """Copy the disk of a stopped node, and run the copy on another machine beside the original.

        Either may be the first to start and to contact the others.
        """
        host = self._disks.expendable_host(random)
        if host is None or host.when_down is not None or not self._all_know(host, of_its_run=False):
            return
        host.kill()
        twin = self._cluster.add_host(founder=False)
        twin.files = host.files.crash("all")
        twin.own_disk = SimulatedFileSystem()
        twin.is_copy = True
        self._impostor(twin, "copied disk", f"of node {host.node_id} runs as node {twin.node_id}")
        twin.expects.add("node_removed")  # the original may be removed meanwhile
        host.restart(self._context.span(random))
        twin.restart(self._context.span(random))
        self._context.later(self._context.long_span(random), self._disks.retire, twin)

    def outdated_disk(self, random: Random) -> None:
        """Start a machine on its disk as it was before the last start. The newer disk may come back later."""
        host = self._disks.expendable_host(random)
        if host is None or host.when_down is not None:
            return
        host.kill()
        copied = host.files.crash("all")
        host.restart(self._context.span(random))

        def swap(tries: int) -> None:
            if not (self._all_know(host) and host.when_down is None and self._quorums.can_lose(host.node_id)):
                if tries:
                    self._context.later(0.3 * self._context.config.election_timeout_max, swap, tries - 1)
                return
            self._quorums.outdated += 1  # members that join from now on do not know of the restart
            self._quorums.lose(host.node_id, "outdated")
            host.kill()
            host.own_disk = host.files
            host.files = copied
            host.at_start.clear()
            self._impostor(host, "outdated disk", f"node {host.node_id}")
            host.restart(self._context.span(random))
            self._context.later(
                self._context.long_span(random),
                random.choice((lambda: self._disks.restore(host, random), lambda: self._disks.retire(host))),
            )

        swap(_TRIES)

    def _impostor(self, host: Host, what: str, text: str) -> None:
        self._context.harm(what)
        self._context.trace(what, text)
        host.expects.add("directory_outdated")

    def _all_know(self, host: Host, *, of_its_run: bool = True) -> bool:
        """Return whether all other members have recorded this running member, and no change is pending.

        :param of_its_run: whether they must have recorded its current run id durably, too.
        """
        quorums = self._quorums
        process = host.process
        if (
            process is None
            or not process.ready
            or host.own_disk is not None
            or quorums.lost
            or quorums.changes_under_way()
        ):
            return False
        incarnation = process.log_store.identity.incarnation
        run_id = process.log_store.run_id
        members = {node_id for config in quorums.possible() for node_id in config.members} - {host.node_id}
        disks = [self._cluster.hosts[node_id].files.crash("none") for node_id in members]
        if not all(disk.exists(LOG) for disk in disks):
            return False
        heard = [read_run_ids(disk, LOG).known_run_ids.get(incarnation) for disk in disks]
        return all(each == run_id if of_its_run else each is not None for each in heard)
