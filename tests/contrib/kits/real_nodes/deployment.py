"""Runs the programs of ``examples/contrib`` as real processes."""

from __future__ import annotations

import shutil
from contextlib import ExitStack
from pathlib import Path

from tests.kits.examples import PROGRAMS
from tests.kits.real_nodes.deployment import Deployment

NODE = """
import sys
import zlayer_consensus as zc
from zlayer_consensus.contrib import kv
from board import Board
from jobs import Jobs
from seats import Seats
members = [zc.InitialMember(n, f"127.0.0.1:{7000 + n}", f"127.0.0.1:{8000 + n}") for n in (1, 2, 3)]
known = {"kv": kv.APPLICATION, "jobs": Jobs, "seats": Seats, "board": Board}
zc.run(int(sys.argv[1]), members, f"node{sys.argv[1]}", known[sys.argv[2]])
"""


class ContribDeployment(Deployment):
    """A deployment in which ``node.py ID NAME`` runs a node with the store or with a class of the examples."""

    def __init__(self, directory: Path, cleanup: ExitStack) -> None:
        super().__init__(directory, cleanup)
        shutil.copy(PROGRAMS["board.py"].with_suffix(".html"), directory)
        self.add_program("node.py", NODE)
