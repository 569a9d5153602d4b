"""The applications that come with the toolkit. Nothing outside this package imports them, apart from ``_plugins``.

- ``kv``: a key-value store with leases, locks and etcd's protocols.
- ``replicated``: classes whose methods are commands and queries, with their data in fields or in SQLite.
- ``_ordered_map``: sorted keys, for the store and for the indexes of classes.
"""

__all__: list[str] = []
