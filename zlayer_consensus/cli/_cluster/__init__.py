"""The commands that talk to a running cluster.

- ``_remote``: options and connections, for all commands.
- ``_calls``, ``_data``: the calls and the data of an application.
- ``_keys``, ``_lease``, ``_lock``, ``_guard``: the key-value store.
- ``_member``: administration.
- ``_status``, ``_survey``, ``_tasks``, ``_finding``: the status of all members, and the output of problems.
- ``_doctor``, ``_doctor_cluster``, ``_doctor_node``: the search for problems.
"""
