"""The faults that the simulator injects.

- ``_catalogue``: all kinds, by name.
- ``_process``, ``_disk``, ``_network``, ``_non_members``: those of machines and links.
- ``_members``, ``_copies``, ``_application``: what operators and applications do.
- ``_forwarding``, ``_membership_changes``, ``_snapshots``: faults at the worst moment.
"""
