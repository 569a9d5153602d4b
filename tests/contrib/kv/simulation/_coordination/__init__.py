"""Simulates the key-value store with further clients, which use its leases, watches and locks.

- ``_scenario``: decides which runs have these clients.
- ``_coordination``, ``_client``, ``_gateway``: the clients, and their ways to the nodes.
- ``_reference``, ``_locks``, ``_watches``: the model, and the checks against it.
"""

from ._scenario import CoordinationScenario

scenario = CoordinationScenario()
"""A scenario of ``make simulate`` and ``make soak``, and that of the mutants that need the store."""
