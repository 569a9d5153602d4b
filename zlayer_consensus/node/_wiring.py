"""Chooses how commands are executed. No other module of the node knows the kind of its application."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from functools import partial

from twisted.internet.interfaces import IReactorFromThreads, IReactorTime

from ..raft import RecoveredState
from ..storage import ILogStore, IStateMachine, ThreadExecutor
from ._application import Application
from ._commands._processor import ICommandProcessor
from ._context import NodeContext
from ._declaration import Declaration
from ._evaluation._interfaces import IEvaluatingMachine
from ._evaluation._processor import EvaluatingProcessor, class_declaration
from ._evaluation._releases import Releases
from ._parts import Parts
from ._state._digest_comparison import RecordedDigest
from ._state_machine._applying import MachineApplier
from ._state_machine._conversions import Conversions
from ._state_machine._processor import StateMachineProcessor
from ._state_machine._replay_check import ReplayCheck, newest_recorded_digest
from ._state_machine._versions import VersionedDeclaration


def declaration_of(application: Application, machine: IStateMachine) -> Declaration:
    """Return what an application declares to its cluster; see :class:`Declaration` for the errors."""
    if IEvaluatingMachine.providedBy(machine):
        return class_declaration(application, IEvaluatingMachine(machine))
    return VersionedDeclaration(application, machine)


def give_threads(machine: IStateMachine, clock: IReactorTime) -> None:
    """Let a machine that has work for threads use some, if the clock is a reactor."""
    if IEvaluatingMachine.providedBy(machine) and IReactorFromThreads.providedBy(clock):
        IEvaluatingMachine(machine).use_threads(partial(ThreadExecutor, clock))


async def choose_processor(
    node: NodeContext, application: Application, machine: IStateMachine, log_store: ILogStore, start: RecoveredState
) -> tuple[Callable[[Parts], ICommandProcessor], RecoveredState]:
    """Return the function that makes the processor, and the state from which the core starts."""
    if IEvaluatingMachine.providedBy(machine):
        return partial(_for_class, node, application), start
    expected = None
    if node.config.digest_interval and (kind := node.declaration.digest_kind):
        expected = await newest_recorded_digest(log_store, kind, start.last_applied, start.last.index)
    if expected is not None and expected.entry > start.hard_state.commit:
        # The record proves that the entry is committed, so the check does not have to wait for a leader.
        start = dataclasses.replace(start, hard_state=start.hard_state._replace(commit=expected.entry))
    return partial(_for_state_machine, node, application, expected), start


def _for_class(node: NodeContext, application: Application, parts: Parts) -> ICommandProcessor:
    core, driver, applied = parts.core, parts.driver, parts.applied
    releases = Releases(
        node,
        core,
        driver,
        applied,
        IEvaluatingMachine(applied.machine),
        parts.space,
        parts.status.ask,
        has_caught_up=lambda: parts.readiness.has_passed_barrier(),
        changed=lambda: processor.evaluator.update(),
    )
    processor: EvaluatingProcessor = EvaluatingProcessor(
        node,
        core,
        driver,
        applied,
        application.types,
        parts.appended,
        parts.command_check,
        parts.counts,
        parts.pauses,
        releases,
        space=parts.space,
        book=parts.book,
        deadlines=parts.deadlines,
        observers=parts.observers,
        submit=lambda *new: parts.proposals.submit(*new),
        flush_soon=lambda: parts.proposals.flush_soon(),
    )
    return processor


def _for_state_machine(
    node: NodeContext, application: Application, expected: RecordedDigest | None, parts: Parts
) -> ICommandProcessor:
    applied = parts.applied
    conversions = Conversions(node, parts.digests, parts.store, start_snapshot=lambda: parts.snapshots.start())
    return StateMachineProcessor(
        node,
        parts.core,
        parts.driver,
        applied,
        application,
        parts.appended,
        parts.command_check,
        parts.counts,
        parts.pauses,
        MachineApplier(node, applied, application.types, parts.observers, conversions.version_rose),
        ReplayCheck(node, applied, expected, parts.digests, parts.pauses, released=lambda: parts.applier.released()),
    )
