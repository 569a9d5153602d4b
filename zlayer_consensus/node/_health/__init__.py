"""What a node reports about itself and its cluster.

- ``_readiness``, ``_checks``: whether the node is ready, and which problems it has.
- ``_status``, ``_event_log``: what it tells the other members, and its log.
- ``_loop_lag``, ``_watchdog``: delays of the event loop, and their causes.
"""
