"""The upgrade of ``tests.acceptance.upgrade``, for the store and for both kinds of class.

``python -m tests.contrib.acceptance.upgrade FORMER_CHECKOUT``
"""

from __future__ import annotations

import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from tests.acceptance._ledger_client import BURSTS
from tests.acceptance._monitor import Violation
from tests.acceptance.upgrade import CURRENT, Upgrade, main

from . import _ledger

# What the old members have in flight at a takeover is a matter of chance.
TAKEOVERS = 5
ANOTHER_QUERY = "@replicated.query\n    def later(self) -> None: ...\n\n    @replicated.query"


class BundledUpgrade(Upgrade):
    """For a class, an upgrade is a new release, which takes over."""

    ledger = _ledger

    async def upgrade_first_member(self) -> None:
        if self.kind == "store":
            await super().upgrade_first_member()
            return
        for _ in range(TAKEOVERS):
            await self._take_over()

    async def let_former_member_lead(self) -> None:
        if self.kind == "store":
            await super().let_former_member_lead()
            return
        # The upgrade has made a new release of the class, and only a still newer one can take the lead from it.
        self.module.write_text(self.module.read_text("utf-8").replace("@replicated.query", ANOTHER_QUERY), "utf-8")
        await self.replace(self.former, 3)
        async with self.bursts(1, 2):
            await super().let_former_member_lead()

    async def _take_over(self) -> None:
        """Let the first new member of a class take over, while programs at both old members make bursts of calls."""
        await self.harness.stop([1])
        await self.wait_for_clients()  # an old member may have to take over again
        with self.module.open("a") as module:
            module.write("# This makes a new release for each takeover.\n")
        async with self.bursts(2, 3):
            await self.replace(CURRENT, 1)
            release = (await self.harness.monitor.status(1))["release"]
            if await self.harness.leader() != 1 or not release["number"] == release["leading"] > 1:
                raise Violation(f"the first new member has not taken over: {release}")
        self.harness.report(f"{self.kind}: the first new member has taken over under bursts")

    @asynccontextmanager
    async def bursts(self, *nodes: int) -> AsyncIterator[None]:
        """Let some nodes of a class make bursts of calls. Each has to complete some before and after."""
        switch = self.module.with_name(BURSTS)
        files = [switch.with_name(f"{switch.name}-{each}") for each in nodes]

        async def wait_for_bursts() -> None:
            goals = {each: each.stat().st_size + 4 for each in files}
            await self.harness.until(lambda: all(each.stat().st_size >= goals[each] for each in files), "bursts")

        for each in (*files, switch):
            each.touch()
        await wait_for_bursts()
        yield
        await wait_for_bursts()
        switch.unlink()
        await self.harness.until(lambda: all(each.read_text().endswith("0") for each in files), "the last bursts")
        await self.wait_for_clients()  # the entry that drops the last replies can still be on its way
        for each in files:
            each.unlink()


if __name__ == "__main__":
    sys.exit(main(__spec__.name, BundledUpgrade))
