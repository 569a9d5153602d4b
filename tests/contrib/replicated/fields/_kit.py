"""Drives the machines of classes with fields without a node."""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator, Iterable
from typing import Any

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated._definition import definition_of
from zlayer_consensus.contrib.replicated._evaluating_machine import Evaluation
from zlayer_consensus.contrib.replicated._fields import FieldsMachine, describe_changes
from zlayer_consensus.contrib.replicated._records import split_changes
from zlayer_consensus.storage import ApplyContext

CONTEXT = ApplyContext(1, 1000, 1000)
CLUSTER_ID = b"cluster"


def execute(script: str, instance: object) -> Any:
    """Run statements with ``self`` and the names of its class's module, and return their ``r``."""
    scope = {**vars(sys.modules[type(instance).__module__]), "self": instance}
    exec(script, scope)
    return scope.get("r")


class Scripted(replicated.Replicated):
    """A class whose methods run the statements that they are given."""

    __slots__ = ()

    @replicated.command
    def run(self, script: str) -> str:
        return repr(execute(script, self))

    @replicated.query
    def ask(self, script: str) -> str:
        return repr(execute(script, self))


def outcome(deferred: Deferred[Any]) -> Any:
    """Return the result of a Deferred that has fired, or raise its exception."""
    results: list[Any] = []
    _ = deferred.addBoth(results.append)
    if isinstance(results[0], Failure):
        results[0].raiseException()
    return results[0]


def restore(machine: FieldsMachine, chunks: Iterable[bytes]) -> FieldsMachine:
    """Load a snapshot into a machine, and return that."""

    async def source() -> AsyncIterator[bytes]:
        for chunk in chunks:
            yield chunk

    outcome(Deferred.fromCoroutine(machine.restore(source())))
    return machine


class Member:
    """A machine, and the draft with which it leads.

    :param former: the member whose state it takes over, as after a restart with another release.
    """

    def __init__(self, cls: Any, former: Member | None = None, *, leads: bool = True) -> None:
        self.cls = cls
        self.definition = definition_of(cls)
        self.machine = FieldsMachine(self.definition)
        self.latest = b""
        """The changes of the latest entry."""
        if former is not None:
            restore(self.machine, former.machine.snapshot())
        if leads:
            self.lead()

    def lead(self, cluster_id: bytes = CLUSTER_ID) -> None:
        """Run the migrations, and make a draft."""
        self.commit(self.machine.draft().migrate(CONTEXT, cluster_id))
        self.draft = self.machine.draft()

    def evaluate(self, call: Any, max_bytes: int = 8 << 20) -> Evaluation:
        return self.draft.evaluate(self.definition.types.encode_request(call), CONTEXT, max_bytes)

    def commit(self, evaluation: Evaluation) -> None:
        """Apply the changes of an evaluation, or raise its error."""
        if evaluation.error is not None:
            raise evaluation.error
        self.latest = evaluation.changes
        self.apply(evaluation.changes)

    def apply(self, *changes: bytes) -> None:
        if (applying := self.machine.apply([each for each in changes if each], CONTEXT)) is not None:
            outcome(applying)

    def call(self, call: Any) -> Any:
        """Evaluate and apply a command; return its result."""
        evaluation = self.evaluate(call)
        self.commit(evaluation)
        return self.definition.types.response_codec(call).decode(evaluation.result)

    def run(self, script: str) -> str:
        result: str = self.call(self.cls.run(script))
        return result

    def ask(self, script: str) -> str:
        return str(self.machine.answer(self.cls.ask(script)).run(str))

    def state(self) -> Any:
        return self.machine.read(lambda instance: instance)

    def digest(self) -> bytes:
        digest: bytes = outcome(self.machine.state_digest())
        return digest

    def changes(self) -> list[str]:
        """Return the latest changes of fields, as the log tool shows them."""
        return describe_changes(split_changes(self.latest)[1]) if self.latest else []

    def unfit(self) -> str:
        return self.machine.release(CLUSTER_ID).unfit
