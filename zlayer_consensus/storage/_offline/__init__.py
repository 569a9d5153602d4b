"""Tools for the data directories of stopped nodes.

- :mod:`~zlayer_consensus.storage._offline.inspect_log`, :mod:`~zlayer_consensus.storage._offline.inspect_snapshots`,
  :mod:`~zlayer_consensus.storage._offline.inspect_state`: read a directory without changing it.
- :mod:`~zlayer_consensus.storage._offline.backup`: the format of backup files.
- :mod:`~zlayer_consensus.storage._offline.directory_backup`: make a backup from a directory, which may be damaged.
- :mod:`~zlayer_consensus.storage._offline.restore`: create the data directories of a new cluster from backups.
"""
