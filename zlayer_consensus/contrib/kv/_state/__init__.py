"""The replicated state of the store, and its state machine.

- ``_machine``, ``_snapshot``: applying commands, and saving the state.
- ``_store``, ``_history``, ``_leases``: the keys, their latest changes, and the leases.
- ``_records``: how keys are kept in memory.
"""
