"""A simulated operator who repairs damaged logs. A repaired log stays marked until it is complete again (J-98)."""

from __future__ import annotations

from collections.abc import Mapping

from ....errors import CannotRepair, NoLog, StorageCorrupt, StorageFailed
from ....offline.inspect_log import examine_log, start_of
from ....offline.repair import execute, finish_interrupted, interrupted, locked
from ....offline.repair_plan import plan_repair
from ..._simfs import Interrupted
from .._checker import Checker
from .._context import Context
from .._host import LOG, STATE, Host, Trigger
from .._quorums import Quorums

_CHANGES = ("write", "sync", "rename", "link", "remove", "sync_dir", "create")


class Operator:
    """Repairs damaged logs.

    :param hosts: all machines, by node id.
    """

    def __init__(self, context: Context, hosts: Mapping[int, Host], checker: Checker, quorums: Quorums) -> None:
        self._context = context
        self._hosts = hosts
        self._checker = checker
        self._quorums = quorums

    def repair(self, host: Host) -> bool:
        """Repair the log with which a node refused to start; return whether that was possible.

        The power may fail during the repair. Every prompt of the repair tool is confirmed.
        """
        random = host.random
        try:
            if random.random() < 0.3:
                host.files.before = Trigger(_CHANGES, random.randint(1, 25), _power_fails)
                try:
                    self._attempt(host)
                except StorageFailed:
                    self._context.count("repair interrupted")
                host.files = host.files.crash(random.choice(("none", "all", "prefix", random)))
            host.files.capacity = None  # the operator makes room, if there is too little
            if not self._attempt(host):
                return False
            identity, found = examine_log(host.files, LOG)
        except (CannotRepair, NoLog):
            return False
        except StorageCorrupt as error:
            text = f"node {host.node_id} is damaged after its repair: {error}"
            raise self._checker.violated("repair", text) from error
        self._checker.repaired(host.node_id, start_of(found.index))
        self._context.count("repair")
        if not identity.repair:
            self._quorums.found(host.node_id)  # nothing was missing
        self._context.trace("repair", f"node {host.node_id}, up to {found.index.last}")
        return True

    def _attempt(self, host: Host) -> bool:
        files = host.files
        with locked(files, LOG, STATE):
            if interrupted(files, LOG):
                finish_interrupted(files, LOG)
            plan = plan_repair(files, LOG, STATE, self._cluster_id(host))
            if plan.sole_voter:
                return False  # no other member could complete the log and remove the mark
            execute(files, LOG, STATE, plan, host.random.randbytes)
        return True

    def _cluster_id(self, host: Host) -> bytes:
        """Return the cluster id that the status of any other member shows."""
        others = [other.process for other in self._hosts.values() if other is not host and other.process is not None]
        known = [other.log_store.identity.cluster_id for other in others if other.ready and not other.impostor]
        return known[0] if known else b""


def _power_fails(operation: str, path: str) -> None:
    raise Interrupted(operation, path, "the power fails")
