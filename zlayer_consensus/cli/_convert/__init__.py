"""``zconsensus convert``: turns data that a node does not read into a new backup. No node imports this package.

- ``_command``: the command, which reads the old snapshot and writes the backup.
- ``_snapshot``, ``_early``: the snapshot in the data of 0.1.0 and 0.2.0, and in that from before.
- ``_machines``: the state of a plain state machine from before 0.1.0.
"""
