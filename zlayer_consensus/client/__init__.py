"""Clients for Twisted programs. :class:`ApplicationClient` sends the commands and queries of your own application.

:class:`KeyValueClient` is the interface of the key-value store: keys, transactions, watches, leases, locks and
elections. :class:`ConsensusClient` implements it over HTTP, and :class:`LocalClient` on a node in the same process.
Requests and results have the types of :mod:`zlayer_consensus.kv`.

``_base``, ``_backend``
    the interface, and the few primitives on which it is written.
``_watch``, ``_lease``, ``_lock``, ``_waiting``
    watches, leases, locks and elections. They take time only from the client's clock, so they can be simulated.
``_sessions``
    numbers the writes, so that none is applied twice.
``_local``
    the primitives in process.
``_client``, ``_stream``
    the primitives over HTTP, and the administration of a cluster.
``_settings``
    finds the addresses and credentials in the environment.
``_calls``, ``_batches``
    the commands and queries of any application as bytes, and the requests that they share.
``_members``
    finds the leader, chooses the member for each request, and retries.
``_caller``, ``_responses``
    connections, a single request to a single node, and the errors in its response.
"""

from ..tls import ClientTls
from ._application import ApplicationClient
from ._base import KeyValueClient
from ._client import ConsensusClient
from ._lease import Lease
from ._local import LocalClient
from ._lock import Election, Lock
from ._watch import WatchStream

__all__ = [
    "ApplicationClient",
    "ClientTls",
    "ConsensusClient",
    "Election",
    "KeyValueClient",
    "Lease",
    "LocalClient",
    "Lock",
    "WatchStream",
]
