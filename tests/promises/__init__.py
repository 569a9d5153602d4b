"""Checks what an application can count on in ordinary operation, with its features in use at once.

The simulator checks safety under heavy faults, which excuse almost any delay or refusal. Here, one application lives
through simulated minutes of deploys, restarts, bursts and floods, with the default settings.

The machinery serves any workload:

* ``_bank`` is what all workloads have in common.
* ``_cluster`` runs members and clients in simulated time, and ``_history`` is what they have observed.
* ``_traffic`` is what callers do, also through ``_json_client``, and ``_operations`` what happens to the members.
* ``_plan`` draws a subset of the activities (swarm testing), runs it, and reduces it if it fails.
* ``_checks`` states promises, by number, in the docstrings of the functions that check them.

The workload of this package is a state machine:

* ``_machine`` is a bank with timers, leases, versions and migrations.
* ``_workload`` runs it, ``_activities`` has its traffic and deploys, and ``_machine_checks`` its further promises.

Its ``apply`` takes no simulated time. A slow one blocks every member, and nothing is promised for that. So its capacity
is the number of calls that may wait at a member.

To add a feature:

1. Use it in ``_machine``. A call has an ``id`` and an ``account``, is reported with ``observe``, and returns the
   balance. A command makes one payment; a query is listed in ``_history.QUERIES``.
2. Write an activity with ``draw`` and ``run``, like ``_activities.Timers``, and list it in ``_workload._OCCASIONAL``.
   This changes the plans of all seeds.
3. Write a function that yields a ``Violation`` if the promise is broken, and call it in ``_machine_checks.check``.
4. Break the feature, and see that ``python -m tests.promises 1..20 --brief`` notices.
"""
