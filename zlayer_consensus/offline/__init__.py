"""Tools for the data directories of stopped nodes.

- :mod:`~zlayer_consensus.offline.inspect_log`, :mod:`~zlayer_consensus.offline.inspect_snapshots`,
  :mod:`~zlayer_consensus.offline.inspect_membership`: read a directory without changing it.
- :mod:`~zlayer_consensus.offline.backup`: the format of backup files.
- :mod:`~zlayer_consensus.offline.directory_backup`: make a backup from a directory, which may be damaged.
- :mod:`~zlayer_consensus.offline.restore`: create the data directories of a new cluster from backups.
"""
