"""The public test kit: a cluster, a disk and a network in memory, and contract suites for the replaceable parts."""

from ._cluster import Cluster
from .contracts._log_store import LogStoreContract
from ._disk import Disk
from .contracts._state_machine import StateMachineContract, restore_snapshot
from .contracts._state_machine_files import StateMachineFilesContract
from ._memory_network import Link, MemoryNetwork
from .contracts._network import NetworkContract
from ._simfs import SimulatedFileSystem
from .contracts._snapshot_store import StateMachineStoreContract

__all__ = [
    "Cluster",
    "Disk",
    "Link",
    "LogStoreContract",
    "MemoryNetwork",
    "NetworkContract",
    "SimulatedFileSystem",
    "StateMachineContract",
    "StateMachineFilesContract",
    "StateMachineStoreContract",
    "restore_snapshot",
]
