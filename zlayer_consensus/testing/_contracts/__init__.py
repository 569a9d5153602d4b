"""Test suites that any implementation of a replaceable part can run.

- ``_log_store``, ``_snapshot_store``, ``_state_machine``, ``_network``: one for each part.
- ``_crash_trial``: what a crash leaves of a state machine with checkpoints.
"""
