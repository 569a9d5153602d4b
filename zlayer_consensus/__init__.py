"""A Raft consensus toolkit for Twisted: everything an application imports.

``__init__.pyi`` lists the public names. Each is loaded when it is first used.

- ``cli``: the ``zconsensus`` command.
- ``testing``: the test kit and the simulator.
- ``blocking``, ``aio``, ``_bridge``: clients and an embedded node for programs without Twisted.
- ``kv``: the key-value store.
- ``replicated``, ``sqlite``: classes, whose state is their fields or a database.
- ``daemon``, ``client``: a complete node as a service, and its clients.
- ``node``: connects the algorithm, the stores and the network.
- ``raft``, ``storage``, ``network``: those three.
- ``_http``, ``tls``, ``_access``: connections, certificates, rights and admission.
- ``_calls``, ``_member_calls``, ``_callers``: the calls that all nodes and clients have, and their sessions and
  retries.
- ``_config``, ``status``, ``errors``: settings, the status of a node, and all errors.
- ``_encoding``, ``_read_sets``, ``_util``: serialization, what a live query has read, and small helpers.
- ``_sizes``: the size of an application's value in memory.
"""

from ._util.exports import lazy_exports

__getattr__, __dir__, __all__ = lazy_exports(__name__)
