"""Checks what a class can count on in ordinary operation, with the machinery of ``tests.promises``.

* ``_application`` is a bank with timers, tasks, a schedule, an index and migrations, on fields and on SQLite.
* ``_workload`` runs it, ``_activities`` is what only happens to a class, and ``_checks`` what only a class is promised.

To add a feature, use it in ``Bank``, and go on as ``tests.promises`` says. For ``Caller.call``, a method takes ``id``,
``account`` and ``seconds`` first, begins with ``_start``, and returns the balance. A command calls ``pay`` once.
"""
