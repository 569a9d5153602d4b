"""Snapshots: when they are taken, and how they are sent and received.

- ``_builder``, ``_transfer``, ``_backup``: taking one, sending it to a member, and reading it as a backup.
"""
