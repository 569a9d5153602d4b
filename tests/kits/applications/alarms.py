"""An application with timers, as functions and as a class.

The command ``[name, ms]`` sets an alarm, or clears it if ``ms`` is ``None``.
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Iterator
from random import Random
from typing import Any

from zope.interface import implementer

from tests.kits.applications.functions import function_application
from zlayer_consensus import Application
from zlayer_consensus.storage import ApplyContext, IStateMachine, IStateTimers
from zlayer_consensus.testing.simulation import Scenario


def set_alarm(alarms: dict[str, int], command: list[Any], context: ApplyContext) -> int:
    """Set or clear an alarm, and return how many alarms there are."""
    name, ms = command[:2]
    if ms is None:
        alarms.pop(name, None)
    else:
        alarms[name] = context.elapsed_ms + ms
    return len(alarms)


def next_alarm(alarms: dict[str, int]) -> int | None:
    return min(alarms.values(), default=None)


def ring(alarms: dict[str, int], context: ApplyContext) -> str:
    """Remove only the earliest alarm, and return its name. The node calls this only when an alarm is due."""
    name = min(alarms, key=lambda name: (alarms[name], name))
    del alarms[name]
    return name


@implementer(IStateMachine, IStateTimers)
class Alarms:
    def __init__(self) -> None:
        self.state: dict[str, int] = {}

    def apply(self, command: Any, context: ApplyContext) -> Any:
        return set_alarm(self.state, command, context)

    def next_timer(self) -> int | None:
        return next_alarm(self.state)

    def on_timer(self, context: ApplyContext) -> Any:
        return ring(self.state, context)

    def snapshot(self, version: int = 1) -> Iterator[bytes]:
        return iter([json.dumps(self.state).encode()])

    async def restore(self, chunks: AsyncIterator[bytes]) -> None:
        self.state = json.loads(b"".join([chunk async for chunk in chunks]))


def commands(random: Random, _client: int) -> list[Any]:
    return [random.choice("abcdefgh"), random.choice((None, 0, 30, 300, 3000, 3_600_000)), random.getrandbits(32)]


def as_function() -> Scenario:
    """Return the alarms as a state and a function, with an upgrade to a version that has another initial state."""
    old, new = (
        function_application(state, set_alarm, next_timer=next_alarm, on_timer=ring, version=version)
        for version, state in enumerate(({"first": 10**11}, {"second": 10**11}), 1)
    )
    return Scenario(old, upgrade_to=new, commands=commands, read=dict)


def simulated(machine: Any = Alarms) -> Scenario:
    return Scenario(Application(machine), commands=commands, read=lambda machine: machine.state)
