"""Checks what an application can count on in ordinary operation, with its features in use at once.

The simulator checks safety under heavy faults, which excuse almost any delay or refusal. Here, one application lives
through simulated minutes of deploys, restarts, bursts and floods, with the default settings.

* ``_application`` is a bank with timers, tasks, a schedule, an index and migrations, on fields and on SQLite.
* ``_cluster`` runs its members and clients in simulated time, and ``_history`` is what they have observed.
* ``_traffic`` is what callers do, also through ``_json_client``, and ``_operations`` what happens to the members.
* ``_plan`` draws a subset of both from a seed (swarm testing), runs it, and reduces it if it fails.
* ``_checks`` states the promises, by number, in the docstrings of the functions that check them.

To add a feature:

1. Use it in ``Bank``. For ``Caller.call``, a method takes ``id``, ``account`` and ``seconds`` first, begins with
   ``_start``, and returns the balance. A command calls ``pay`` once; a query is listed in ``_history.QUERIES``.
2. Write an activity with ``draw`` and ``run``, like ``_traffic.BadInput``, and list it in ``_plan._OCCASIONAL``. This
   changes the plans of all seeds.
3. Write a function that yields a ``Violation`` if the promise is broken, and call it in ``_checks.check``.
4. Break the feature, and see that ``python -m tests.promises 1..20 --brief`` notices.
"""
