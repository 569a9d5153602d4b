"""Clients for Twisted programs: :class:`ClusterClient` for any cluster, and :class:`ApplicationClient` for your own.

The clients of the key-value store are in :mod:`zlayer_consensus.kv`.

``_cluster``, ``_application``
    the two clients.
``_settings``
    finds the addresses and credentials in the environment.
``_calls``, ``_batches``
    the commands and queries of any application as bytes, and the requests that they share.
``_sessions``
    numbers the writes, so that none is applied twice.
``_members``, ``_retries``
    finds the leader, chooses the member for each request, and retries.
``_caller``, ``_responses``
    connections, a single request to a single node, and the errors in its response.
``_waiting``
    helpers for work that waits.
"""

from lazy_loader import attach_stub

__getattr__, _, _ = attach_stub(__name__, __file__)

__all__ = ["ApplicationClient", "ClusterClient"]
__dir__ = __all__.copy
