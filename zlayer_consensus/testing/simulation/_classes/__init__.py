"""The parts of the simulator for a class, whose commands run only at the leader.

- ``_ledger``, ``_replica``, ``_threads``: what has taken effect, the state of a process, and its workers.
"""
