"""``make demo``: a cluster of real ``twistd`` processes on this machine.

- ``__main__``, ``_class``: the steps.
- ``_tickets``, ``_local_cluster``: the application, and the processes that run it.
"""
