"""The public test kit: a cluster, a disk and a network in memory, and contract suites for the replaceable parts.

- ``_cluster``, ``_cluster_nodes``, ``_cluster_time``, ``_failures``: ``Cluster``, its nodes, its clock, and what has
  failed in the nodes.
- ``_cluster_plugin``: what it does by the kind of its application.
- ``_calls``, ``_call_router``, ``_sites``, ``_lost_results``, ``_node_internals``: the access to them.
- ``_clients``, ``_client_process``: its clients, and their pauses and partitions.
- ``_replica_check``, ``_state_guard``, ``_outside_calls``, ``_containers``, ``_difference``, ``_in_place``,
  ``_changed_calls``, ``_checkpoint_check``: its checks of an application.
- ``_memory_network``, ``_connections``, ``_simfs``, ``_inodes``: the network and the disk.
- ``_contracts``, ``crashes``: test suites for replaceable parts.
- ``simulation``, ``simulate``, ``pytest_plugin``, ``linearizability``: the simulator, its entry points, and its
  checker.
"""

from ._cluster import Cluster
from ._contracts._log_store import LogStoreContract
from ._contracts._network import NetworkContract
from ._contracts._snapshot_store import StateMachineStoreContract
from ._contracts._state_machine import StateMachineContract
from ._memory_network import MemoryNetwork as MemoryNetwork
from ._outside_calls import NondeterminismWarning
from ._simfs import SimulatedFileSystem

__all__ = [
    "Cluster",
    "LogStoreContract",
    "NetworkContract",
    "NondeterminismWarning",
    "SimulatedFileSystem",
    "StateMachineContract",
    "StateMachineStoreContract",
]
