"""The entries of a deploy: the migrations of a release that takes over, and verdicts on releases."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Final

from ...._seam import Job, NodeContext, Part, ProcessorParts, Runner, Timer
from ....raft import NewEntry
from .._entry import TAKEOVER, VERDICT, Evaluated, EvaluatedKind, next_checksum
from .._evaluating_machine import Evaluation, IDraft, IEvaluatingMachine
from ._leader_draft import LeaderDraft
from ._releases import Releases

FULL_SECONDS: Final = 0.25
"""How often timers and migrations check whether the disks have space again."""


class Takeover(Part):
    """Appends what :class:`Releases` has decided. The evaluator calls it between two batches.

    :param draft, runner, timer, forget: those of the evaluator. Its timer leads to the next :meth:`step`.
    """

    def __init__(
        self,
        node: NodeContext,
        parts: ProcessorParts,
        machine: IEvaluatingMachine,
        releases: Releases,
        draft: LeaderDraft,
        runner: Runner,
        timer: Timer,
        forget: Callable[[], object],
    ) -> None:
        super().__init__(node)
        self._core = parts.core
        self._state = parts.applied
        self._space = parts.space
        self._machine = machine
        self._releases = releases
        self._draft = draft
        self._runner = runner
        self._timer = timer
        self._forget = forget
        self._parts: Iterator[NewEntry] | None = None
        """The parts of a migration that have yet to be appended."""

    @property
    def has_parts(self) -> bool:
        """Whether a migration has run, and is not applied completely."""
        return self._parts is not None

    def step(self) -> None:
        """Append the next part or a verdict, or else start to take over."""
        if self._parts is not None:
            self._append_part()
        elif (verdict := self._releases.probation.verdict) is not None:
            self._append_verdict(self._machine.judge(verdict))
        else:
            self._start_migration()

    def abandon(self) -> None:
        """Drop what is left of a migration, because its draft is gone."""
        self._parts = None
        self._releases.migrating(False)

    def _append_verdict(self, changes: bytes) -> None:
        """Append it to a log that is applied completely. The next draft waits until that is so again."""
        if self._draft.is_open:
            self._forget()
        else:
            verdict = Evaluated(EvaluatedKind.LAST_PART, self._state.sessions.checksum, VERDICT, bytes(4), changes)
            self._draft.append([NewEntry(verdict.encode(), frees_space=True)])

    def _start_migration(self) -> None:
        names = ", ".join(self._releases.status().pending)
        if names and self._core.full_members:
            self._timer.start(FULL_SECONDS)
            return
        draft = self._draft.open()
        context = self._draft.context()
        evaluations = list[Evaluation]()
        log_index = self._core.last.index + 1

        def steps() -> Iterator[None]:
            evaluations.append(draft.migrate(context, self._me.identity.cluster_id, log_index))
            yield

        job = Job()
        job.method = "a migration"
        self._releases.migrating(True)
        self._runner.start(job, steps(), lambda: self._migrated(draft, names, evaluations[0]), None)

    def _migrated(self, draft: IDraft, names: str, evaluation: Evaluation) -> None:
        draft.close()
        error = evaluation.error
        size = len(evaluation.changes)
        free = self._space.free
        if error is None and free is not None and free < 2 * size:
            error = OSError(f"its changes take {size:,} bytes, and the disk needs twice that, but has {free:,}")
        if error is not None:
            self._forget()
            self._releases.migration_failed(error)
        else:
            self._parts = self._parts_of(names, evaluation.changes, self._draft.checksum)
            self._timer.start(0)

    def _parts_of(self, names: str, changes: bytes, checksum: int) -> Iterator[NewEntry]:
        size = self._node.chunk_sizes.part_bytes
        for number, start in enumerate(range(0, len(changes), size)):
            kind = EvaluatedKind.PART if start + size < len(changes) else EvaluatedKind.LAST_PART
            payload = Evaluated(
                kind, checksum, names.encode() or TAKEOVER, number.to_bytes(4), changes[start : start + size]
            ).encode()
            checksum = next_checksum(payload)
            # Without migrations, it only records the release, which has to lead before commands can free space.
            yield NewEntry(payload, frees_space=not names)

    def _append_part(self) -> None:
        """Append one part in each turn of the event loop. The draft is forgotten when the last one is applied."""
        assert self._parts is not None
        if self._releases.is_leading:
            self._forget()
        elif (part := next(self._parts, None)) is None:
            pass  # until it is applied
        elif self._core.full_members and not part.frees_space:
            self._forget()
        else:
            self._timer.start(0)
            self._draft.append([part])
