"""What surrounds a rise of the application's version: a trial of the conversion before it, and a snapshot after it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from twisted.internet.defer import CancelledError
from twisted.python.failure import Failure

from ...raft import MAX_INDEX, RaftCore
from ...storage import ApplyContext, IStateMachineStore, IStateTrial
from .._context import NodeContext, Part
from .._problems import UPGRADE_FAILS, Found
from .._replies import describe
from ._applied import AppliedState
from ._digests import Digests
from ._snapshots import SnapshotBuilder

_POLL_SECONDS: Final = 0.25
_REST_SECONDS, _REST_FACTOR = 5.0, 10
"""After a failed trial, the next one waits that long, or so many times as long as it took."""


class Conversions(Part):
    """Keeps the version from rising while its conversion would fail, since there is no way back after the rise.

    :param resume: has the applier go on in a later turn.
    """

    def __init__(
        self,
        node: NodeContext,
        core: RaftCore,
        state: AppliedState,
        digests: Digests,
        snapshots: SnapshotBuilder,
        store: IStateMachineStore,
        resume: Callable[[], object],
    ) -> None:
        super().__init__(node)
        self._core = core
        self._state = state
        self._digests = digests
        self._snapshots = snapshots
        self._store = store
        self._resume = resume
        self._version = node.release.version
        self._rest_until = 0.0
        self._save_again_at = 0.0
        if state.verified.trial is not None and self._version > 1:
            digests.limit_rise(0)

    def start(self) -> None:
        """Start to check regularly whether there is something to do."""
        if self._version > 1:
            _ = self._lifecycle.background(self._poll, "preparing the new version")

    async def _poll(self) -> None:
        core, state, machine = self._core, self._state, self._state.verified.trial
        while not (state.has_version and state.version == self._version and self._is_saved()):
            await self._lifecycle.sleep(_POLL_SECONDS)
            since = core.rise_waits_since
            if core.committed_membership.levels.application == self._version:
                self._digests.limit_rise(MAX_INDEX)
            if since is None or core.holding_back or core.membership.levels.application == self._version:
                self._problems.forget(UPGRADE_FAILS)
            elif machine is not None and self._digests.agree_after(since) and self._may_try():
                self._digests.limit_rise(since + 1 if await self._try(machine) else 0)
        self._digests.limit_rise(MAX_INDEX)

    def _may_try(self) -> bool:
        return self._state.readable and not self._state.holds and self._clock.seconds() >= self._rest_until

    async def _try(self, machine: IStateTrial) -> bool:
        state, started, is_held = self._state, self._clock.seconds(), True

        def copied() -> None:
            nonlocal is_held
            if is_held:
                is_held = False
                state.holds -= 1
                self._resume()

        state.holds += 1
        self._log.info("node {node} tries the conversion to version {new}", node=self._me.node_id, new=self._version)
        try:
            await machine.try_version(ApplyContext(state.index, state.time_ms, state.elapsed_ms, self._version), copied)
        except CancelledError:
            raise
        except Exception as error:  # the application's conversion may raise anything
            self._lifecycle.check_running()
            text = f"cannot convert its state to version {self._version}: {describe(error)}"
            self._log.warn("node {node} {text}", node=self._me.node_id, text=text, log_failure=Failure())
            self._problems.report(Found(UPGRADE_FAILS, text))
            return False
        finally:
            copied()
            now = self._clock.seconds()
            self._rest_until = now + max(_REST_SECONDS, _REST_FACTOR * (now - started))
        self._problems.resolve(UPGRADE_FAILS)
        return True

    def _is_saved(self) -> bool:
        """Take a snapshot once the members agree after a rise, so that the old code is no longer needed."""
        rose_at, newest = self._state.rose_at, self._store.newest()
        if rose_at <= (newest.point.last.index if newest else 0) or self._config.snapshot_policy == "never":
            return True
        if self._digests.has_agreed_after(rose_at) and self._clock.seconds() >= self._save_again_at:
            self._save_again_at = self._clock.seconds() + 10 * _REST_SECONDS  # it may fail, and reports that itself
            self._snapshots.start()
        return False
