"""What every part of a node uses: its context, clock, workers and problems.

- ``_context``, ``_local_member``, ``_lifecycle``: what a part gets: the node's identity, and its start and stop.
- ``_clock``, ``_deadlines``, ``_background``, ``_workers``: timers, background tasks and threads.
- ``_checked``, ``_waits``: checks of the stores and the network, and of Deferreds that do not fire.
- ``_observers``: subscriptions, and waits for conditions.
- ``_problems``, ``_events``, ``_log_limit``, ``_slow_functions``: what operators are told.
"""
