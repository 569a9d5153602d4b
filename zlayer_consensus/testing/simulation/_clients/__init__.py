"""The simulated clients, and the checks of the responses that they get.

- ``_workload``, ``_client``, ``_history``: all clients, one of them, and the record of their requests.
- ``_programs``: the clients that see their results.
"""
