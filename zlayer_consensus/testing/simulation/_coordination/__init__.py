"""Leases, watches and locks of the key-value store: their clients, and the checks of what these see.

- ``_coordination``, ``_client``, ``_gateway``, ``_http``: the clients, and their ways to the nodes.
- ``_reference``, ``_locks``, ``_watches``: the model, and the checks against it.
"""
