"""Clients for Twisted programs: :class:`ClusterClient` for any cluster, and :class:`ApplicationClient` for your own.

The clients of the key-value store are in :mod:`zlayer_consensus.kv`. All clients, also those of ``blocking`` and
``aio``, run these coroutines, which do no I/O and import nothing of Twisted:

``_cluster_calls``, ``_application_calls``
    the calls for administration, and those of an application.
``_calls``, ``_batches``
    the commands and queries of any application as bytes, and the requests that they share.
``_sessions``
    numbers the writes, so that none is applied twice.
``_members``, ``_retries``
    finds the leader, chooses the member for each request, and retries.
``_caller``, ``_responses``
    a single request to a single node, and the errors in its response.
``_settings``
    finds the addresses and credentials in the environment.
``_driver``, ``_waiting``
    what they need of a driver, which supplies connections and time.

The drivers:

``_treq``, ``_deferreds``
    for Twisted. ``_cluster``, ``_application`` and ``_json`` are the clients that use it.
``_blocking``, ``_asyncio``
    for threads and for asyncio. They share ``_sockets`` and ``_names``.
"""

from .._util.exports import lazy_exports

__getattr__, _, _ = lazy_exports(__name__)

__all__ = ["ApplicationClient", "ClusterClient"]
__dir__ = __all__.copy
