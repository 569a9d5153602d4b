"""The applied state: sessions, digests, and the disk space that it needs.

- ``_applied``, ``_recovery``, ``_pauses``: the state, its recovery at the start, and keeping it still.
- ``_sessions``: lets each command take effect once, and in its order.
- ``_digests``, ``_digest_comparison``: find members that differ.
- ``_disk_space``: disk space.
"""
