"""A node of PySyncObj in a process of its own.

``python -m benchmarks._pysyncobj JOURNAL ADDRESS OTHER_ADDRESS ...`` reads lines of JSON: with
``[outstanding, seconds]`` it proposes for this time and prints the summary, with ``[]`` it prints whether it leads.
"""

from __future__ import annotations

import importlib
import json
import sys
from typing import Any

from ._outstanding import COMMAND, Outstanding


def main(journal: str, address: str, *others: str) -> None:
    """Run the node until standard input ends."""
    # Imported by name, because it has no type stubs.
    library: Any = importlib.import_module("pysyncobj")

    class Total(library.SyncObj):  # type: ignore[misc]
        """Counts commands, as the application of the other cluster does."""

        def __init__(self) -> None:
            super().__init__(address, list(others), library.SyncObjConf(journalFile=journal))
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

    for line in sys.stdin:
        if request := json.loads(line):
            count, seconds = request
            errors.clear()
            Outstanding(propose, count, seconds, lambda summary: respond(summary | {"failed": len(errors)}))
        else:
            respond(total.isReady() and total._isLeader())


if __name__ == "__main__":
    main(*sys.argv[1:])
