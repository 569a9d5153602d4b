"""What the store adds to the simulator.

- ``_scenario``, ``_versioned``: its scenario, and the model of a key.
"""

from __future__ import annotations

from ...._seam import Plan, SimulatorPlugin
from ....storage import IStateMachine
from .._state._machine import KeyValueMachine

__all__ = ["Store"]


class Store(SimulatorPlugin):
    """The plugin of the key-value store."""

    def configure(self, machine: IStateMachine, plan: Plan) -> None:
        """Set the size of the blocks in the store's snapshots."""
        if isinstance(machine, KeyValueMachine):
            machine.block_items = plan.knobs.block_items
