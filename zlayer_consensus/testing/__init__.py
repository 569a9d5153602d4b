"""The public test kit: a cluster, a disk and a network in memory, and contract suites for the replaceable parts."""

from ._cluster import Cluster
from ._contracts._log_store import LogStoreContract
from ._contracts._network import NetworkContract
from ._contracts._snapshot_store import StateMachineStoreContract
from ._contracts._state_machine import StateMachineContract
from ._memory_network import Link, MemoryNetwork
from ._simfs import SimulatedFileSystem

__all__ = [
    "Cluster",
    "Link",
    "LogStoreContract",
    "MemoryNetwork",
    "NetworkContract",
    "SimulatedFileSystem",
    "StateMachineContract",
    "StateMachineStoreContract",
]
