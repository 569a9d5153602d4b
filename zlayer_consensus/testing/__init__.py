"""The public test kit: a cluster, a disk and a network in memory, and contract suites for the replaceable parts."""

from ._cluster import Cluster
from ._contracts import LogStoreContract
from ._disk import Disk
from ._machine_contracts import StateMachineContract, restore_snapshot
from ._machine_files_contracts import StateMachineFilesContract
from ._memory_network import Link, MemoryNetwork
from ._network_contracts import NetworkContract
from ._simfs import SimulatedFileSystem
from ._snapshot_contracts import StateMachineStoreContract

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
