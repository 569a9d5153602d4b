"""The operating system's side of a node: sockets, descriptors, logging, garbage collection and exit codes.

- ``_listen``, ``_descriptors``: sockets, and how many there may be.
- ``_log``, ``_log_writer``: the log.
- ``_exit``, ``_failure``: the end of the process.
- ``_gc``: garbage collection.
"""
