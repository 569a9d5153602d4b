"""Releases of the registry for the second process of ``zconsensus check``. The first one must be that of the test."""

import os
import signal
import sys
from dataclasses import dataclass, field

import zlayer_consensus as zc

from . import registry_1, registry_2

FIRST_PROCESS = "FIRST_PROCESS_OF_CHECK"
"""The environment variable with the id of the first process."""


def _is_second() -> bool:
    return os.environ[FIRST_PROCESS] != str(os.getpid())


def _fail(old: registry_1.State, context: zc.ApplyContext) -> registry_2.State:
    if _is_second():
        raise KeyError("only here")
    return registry_2.migrate(old, context)


def _die(old: registry_1.State, context: zc.ApplyContext) -> registry_2.State:
    if _is_second():
        print("last words", file=sys.stderr, flush=True)
        os.kill(os.getpid(), signal.SIGKILL)
    return registry_2.migrate(old, context)


@dataclass
class WithSet(registry_2.State):
    spare: set[str] = field(default_factory=set)


def _keep_set(old: registry_1.State, context: zc.ApplyContext) -> WithSet:
    print("migrating")
    return WithSet(spare={f"spare{number}" for number in range(50)})


failing = registry_2.application.replace(migrate=_fail)
dying = registry_2.application.replace(migrate=_die)
with_set = registry_2.application.replace(
    state=lambda: zc.FunctionStateMachine(WithSet(), registry_2.apply), migrate=_keep_set
)
