"""A state machine that is slow at one member, for tests of a member that has entries and has not applied them."""

from __future__ import annotations

import os
import time
from dataclasses import dataclass

import zlayer_consensus as zc
from tests.kits.applications.functions import function_application


@dataclass(frozen=True)
class Sleep(zc.Command[int]):
    """Takes time only in the process with this id."""

    pid: int = 0
    seconds: float = 0.0


@dataclass
class Counter:
    count: int = 0


def _apply(counter: Counter, command: Sleep) -> int:
    if command.pid == os.getpid():
        time.sleep(command.seconds)
    counter.count += 1
    return counter.count


TYPES = zc.declare_raft_types(Sleep, int, client_commands=Sleep)
SLEEPER: zc.Application = function_application(Counter(), _apply, TYPES, name="sleeper")
NAME = f"{__name__}:SLEEPER"
"""The application as a configuration file names it."""
