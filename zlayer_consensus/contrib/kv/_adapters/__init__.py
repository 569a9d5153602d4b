"""What ``aio`` and ``blocking`` have in common.

- ``store``, ``coordination``: the bases of the clients, and of their leases and locks.
- ``iterators``: their methods that yield.
"""
