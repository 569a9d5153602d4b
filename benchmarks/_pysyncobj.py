"""A program with a node of PySyncObj, for :class:`._programs.Programs`."""

from __future__ import annotations

import importlib
import json
import sys
from typing import Any, Final

from ._outstanding import COMMAND, Outstanding

_SETUPS: Final[dict[str, dict[str, object]]] = {
    "defaults": {},
    "unbatched": {"appendEntriesUseBatch": False},
    "short-periods": {"appendEntriesPeriod": 0.002, "autoTickPeriod": 0.002},
}


def main(setup: str, journal: str, address: str, *others: str) -> None:
    """Run the node until standard input ends."""
    # Imported by name, because it has no type stubs.
    library: Any = importlib.import_module("pysyncobj")

    class Total(library.SyncObj):  # type: ignore[misc]
        """Counts commands, as the application of the other cluster does."""

        def __init__(self) -> None:
            super().__init__(address, list(others), library.SyncObjConf(journalFile=journal, **_SETUPS[setup]))
            self.count = self.length = 0

        @library.replicated  # type: ignore[untyped-decorator]
        def add(self, command: bytes) -> int:
            self.count += 1
            self.length += len(command)
            return self.count

    total = Total()
    errors: list[int] = []

    def respond(response: Any) -> None:
        print(json.dumps(response), flush=True)

    def propose(applied: Any) -> None:
        def callback(_result: Any, error: int) -> None:
            if error:
                errors.append(error)
                propose(applied)
            else:
                applied()

        total.add(COMMAND, callback=callback)

    def role() -> str:
        # Without a connection between the followers, a failover would include the time until they try again.
        is_connected = all(total.isNodeConnected(other) for other in total.otherNodes)
        if not (is_connected and total.isReady()):
            return "starting"
        return "leader" if total._isLeader() else "follower"

    for line in sys.stdin:
        if request := json.loads(line):
            count, seconds = request
            errors.clear()
            Outstanding(propose, count, seconds, lambda summary: respond(summary | {"failed": len(errors)}))
        else:
            respond(role())


if __name__ == "__main__":
    main(*sys.argv[1:])
