"""A deterministic simulator of whole clusters, which runs the real node, stores and codecs from one seed.

Time, network, disks and processes are simulated, with faults; see ``docs/simulation.rst``::

    simulate(application, commands=lambda random, client: ["add", random.randint(1, 9)])
"""

from __future__ import annotations

from ._actions import Action, Propose, Query, Record
from ._checker import Violation
from ._plan import Fault, Knobs, Plan
from ._plan_file import PlanFileError, dump_plan, load_plan
from ._report import Report
from ._run import Outcome, run_plan, run_seed
from ._scenario import Scenario
from ._simulate import SimulationFailed, simulate
from ._store import key_value_store

__all__ = [
    "Action",
    "Fault",
    "Knobs",
    "Outcome",
    "Plan",
    "PlanFileError",
    "Propose",
    "Query",
    "Record",
    "Report",
    "Scenario",
    "SimulationFailed",
    "Violation",
    "dump_plan",
    "key_value_store",
    "load_plan",
    "run_plan",
    "run_seed",
    "simulate",
]
