"""The public test kit: a cluster, a disk and a network in memory, and contract suites for the replaceable parts."""

from ._cluster import Cluster
from ._memory_network import Link, MemoryNetwork
from ._simfs import SimulatedFileSystem
from .contracts._log_store import LogStoreContract
from .contracts._network import NetworkContract
from .contracts._snapshot_store import StateMachineStoreContract
from .contracts._state_machine import StateMachineContract, restore_snapshot

__all__ = [
    "Cluster",
    "Link",
    "LogStoreContract",
    "MemoryNetwork",
    "NetworkContract",
    "SimulatedFileSystem",
    "StateMachineContract",
    "StateMachineStoreContract",
    "restore_snapshot",
]
