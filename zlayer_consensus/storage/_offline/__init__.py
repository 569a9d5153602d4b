"""Tools for the data directories of stopped nodes.

- ``inspect_log``, ``inspect_snapshots``, ``inspect_state``: read a directory without changing it.
- ``backup``, ``directory_backup``: the format of backups, and making one from a directory, which may be damaged.
- ``restore``: creates the data directories of a new cluster from backups.
"""
