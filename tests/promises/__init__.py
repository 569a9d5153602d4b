"""Checks what an application can count on in ordinary operation, with all features in use at once.

The simulator checks safety under heavy faults, which excuse almost any delay or refusal. Here, one application lives
through simulated minutes of deploys, restarts, bursts and floods, with the default settings.

* ``_application`` is a bank that uses every feature, on fields and on SQLite.
* ``_cluster`` runs its members and clients in simulated time, and ``_history`` is what they have observed.
* ``_traffic`` is what callers do, and ``_operations`` what happens to the members.
* ``_plan`` draws a subset of both from a seed (swarm testing), runs it, and reduces it if it fails.
* ``_checks`` has a function for each promise.
"""
