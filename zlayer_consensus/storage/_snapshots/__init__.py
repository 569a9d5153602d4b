"""The state machine store, which keeps snapshots of the application's state in memory or in files.

``docs/internals/snapshot-format.rst`` describes the files.
"""
