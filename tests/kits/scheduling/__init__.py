"""Simulates ``examples/toolkit/scheduler.py``, with workers that hold leases in the nodes and in other processes.

- ``_scenario``: the client that submits jobs.
- ``_workers``: starts the workers, and pauses, kills and cancels them.
- ``_calls``: their ways to the cluster.
- ``_claims``: the checks that no job runs without its claim, and that none is lost or stays claimed.
"""

from ._scenario import SchedulerScenario

scenario = SchedulerScenario()
"""A scenario of ``make simulate`` and ``make soak``, and that of the mutants of leases."""
