"""What a program gives to its node, and what the node reports to it.

- ``_application``, ``_declaration``, ``_initial_members``: what is replicated, what all must agree on, and by whom.
- ``_state_changes``: what subscribers get.
- ``_release_check``: what a trial on saved data has found.
"""
