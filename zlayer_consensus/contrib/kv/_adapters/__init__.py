"""What ``_aio`` and ``_blocking`` have in common.

- ``store``, ``coordination``: the bases of the clients, and of their leases and locks.
"""
