"""The invariants, and the observers of logs and states that feed them.

- ``_checker``, ``_evidence``, ``_mirror``, ``_observed_log_store``: the invariants of Raft, from messages and writes.
- ``_ledger``, ``_replica``, ``_states``: which commands were applied, and with which result.
- ``_quorums``: which losses a cluster can tolerate.
"""
