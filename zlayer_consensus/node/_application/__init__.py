"""What a program gives to its node, and what the node reports to it.

- ``_application``: the description of what a cluster replicates.
- ``_previous``, ``_previous_calls``: run the previous application until the version rises, and then migrate its state.
- ``_growth``: the check that the calls of an application have only grown since the previous one.
- ``_declaration``: the name, version and types on which all members must agree.
- ``_initial_members``: the members with which a cluster is bootstrapped.
- ``_state_changes``: the changes of the state that subscribers receive.
- ``_release_check``: the result of trying an application on saved data.
"""
