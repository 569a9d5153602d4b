"""The processor for state machines: every member applies each command, so their code has to agree on what it does.

Versions and the check of a replay guard that.

- ``_processor``, ``_applying``: appending commands, and applying them.
- ``_plain_state``: snapshots and digests of a ``FunctionStateMachine``.
- ``_versions``, ``_conversions``, ``_replay_check``: upgrades, the snapshot after one, and the check of a replay.
- ``_offline``: applying saved entries without a node, for the tools.
"""
