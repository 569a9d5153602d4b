"""All kinds of faults, by name.

To add a kind, write a method in one of the fault classes, list it here, and give it a share in ``_plan.py``.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from random import Random

from .._machines._cluster import SimulatedCluster
from .._plans._plan import STAGED_KINDS, Fault
from ._application import ApplicationFaults
from ._copies import CopyFaults
from ._disk import DiskFaults
from ._forwarding import ForwardingFaults
from ._members import MemberFaults
from ._membership_changes import ChangeFaults
from ._network import NetworkFaults
from ._non_members import NonMemberFaults
from ._process import ProcessFaults
from ._snapshots import SnapshotFaults


class Faults:
    """Every kind of fault that a plan can have. ``_plan.py`` defines how often each is drawn."""

    def __init__(
        self,
        cluster: SimulatedCluster,
        processes: ProcessFaults,
        links: NetworkFaults,
        disks: DiskFaults,
        copies: CopyFaults,
        members: MemberFaults,
        changes: ChangeFaults,
        snapshots: SnapshotFaults,
        forwarding: ForwardingFaults,
        non_members: NonMemberFaults,
        application: ApplicationFaults,
        of_plugin: Mapping[str, Callable[[Random], None]],
    ) -> None:
        self._cluster = cluster
        self.kinds: dict[str, Callable[[Random], None]] = {
            "crash": processes.crash,
            "crash at message": processes.crash_at_message,
            "crash after message": processes.crash_after_message,
            "crash at operation": processes.crash_at_operation,
            "crash while starting": processes.crash_while_starting,
            "power loss": processes.power_loss,
            "power loss of all": processes.power_all,
            "torn write": processes.torn_write,
            "pause": processes.pause,
            "restart": processes.restart,
            "suspend": processes.suspend,
            "clock rate": processes.clock_rate,
            "wall clock": processes.wall_clock,
            "partition": links.partition,
            "isolate": links.isolate,
            "deposed leader": links.depose,
            "one-way cut": links.one_way,
            "bridge": links.bridge,
            "ring": links.ring,
            "clog": links.clog,
            "bad links": links.degrade,
            "slow disk": disks.slow,
            "stalled disk": disks.stall,
            "disk full": disks.disk_full,
            "disks full": disks.disks_full,
            "disk error": disks.failure,
            "bit rot": disks.rot,
            "bit rot while running": disks.rot_while_running,
            "lost tail": disks.lost_tail,
            "wipe": disks.wipe,
            "lost disk": disks.lost_disk,
            "copied disk": copies.copied_disk,
            "outdated disk": copies.outdated_disk,
            "add voter": members.add_voter,
            "add learner": members.add_learner,
            "remove voter": members.remove_voter,
            "interrupted change": changes.interrupt,
            "interrupted transfer": changes.interrupt_transfer,
            "overtaken leader": snapshots.overtake,
            "split halves": changes.split_halves,
            "leaving voter": changes.leaving_voter,
            "slow snapshot": snapshots.slow_snapshot,
            "slow install": snapshots.slow_install,
            "interrupted install": snapshots.interrupt_install,
            "interrupted snapshot": snapshots.interrupt_snapshot,
            "deep truncation": snapshots.deep_truncation,
            "late refusal": forwarding.late_refusal,
            "late copy": forwarding.late_copy,
            "remove learner": members.remove_learner,
            "change voters": members.change_voters,
            "replace": members.replace,
            "move": members.move,
            "new addresses": members.move_all,
            "non-member": non_members.non_member,
            "hostile non-member": non_members.hostile_non_member,
            "last terms": non_members.last_terms,
            "replay": non_members.replay,
            "transfer": members.transfer,
            "hurried operator": members.hurry,
            "elect": members.trigger_election,
            "snapshot": members.snapshot,
            "purge": members.purge,
            "upgrade": application.upgrade,
            "failing apply": application.failing_apply,
            "overload": application.overload,
            "burst at leader": application.burst_at_leader,
            "burst at follower": application.burst_at_follower,
            "cancellations": application.cancellations,
            "idle": application.idle,
            "hanging name": links.hanging_name,
            "taken address": links.taken_address,
            "reset connections": links.reset_connections,
            "dead connections": links.dead_connections,
            "rejecting firewall": links.rejecting_firewall,
            "narrow links": links.narrow_links,
            "wrong MTU": links.wrong_mtu,
            **of_plugin,
        }

    def happen(self, fault: Fault) -> None:
        """Inject a fault."""
        if fault.kind in STAGED_KINDS:
            self._cluster.once_led(self.kinds[fault.kind], Random(fault.seed))
        else:
            self.kinds[fault.kind](Random(fault.seed))
