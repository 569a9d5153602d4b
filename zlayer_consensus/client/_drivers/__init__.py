"""The drivers, which give a client its connections and its time: for Twisted, for threads and for asyncio.

- ``_driver``, ``_responses``: the contract.
- ``_progress``: responses that start with the progress of a snapshot.
- ``_treq``, ``_deferreds``: for Twisted.
- ``_blocking``, ``_asyncio``, ``_sockets``, ``_names``: for threads and for asyncio, and the sockets and lookups of
  both.
"""
