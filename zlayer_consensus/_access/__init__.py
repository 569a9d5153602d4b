"""What a client may do, and how much of it.

- ``rights``, ``admission``: who may do what, and the limits on time, slots and memory.
- ``challenge``: how a client shows that it runs as the node's user.
"""
