"""Test suites that any implementation of a replaceable part can run.

- ``_log_store``, ``_snapshot_store``, ``_state_machine``, ``_network``: one for each part.
"""
