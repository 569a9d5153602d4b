"""Leases, watches and locks of the key-value store: their clients, and the checks of what these see."""
