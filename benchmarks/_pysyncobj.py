"""A program with a node of PySyncObj, for :class:`._programs.Programs`."""

from __future__ import annotations

import importlib
import json
import os
import sys
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Final

from ._outstanding import MAX_ITEMS, Outstanding, split_setup

_SHORT_PERIODS: Final[dict[str, object]] = {"appendEntriesPeriod": 0.002, "autoTickPeriod": 0.002}
_UNBATCHED: Final[dict[str, object]] = {"appendEntriesUseBatch": False}
_SETUPS: Final[dict[str, dict[str, object]]] = {
    "defaults": {},
    "unbatched": _UNBATCHED,
    "unbatched-synced": _UNBATCHED,
    "unbatched-packed-synced": _UNBATCHED | {"autoTickPeriod": 0.002},  # the first writes wait for a tick
    "short-periods": _SHORT_PERIODS,
    "synced": _SHORT_PERIODS,
    "packed": _SHORT_PERIODS,
    "packed-synced": _SHORT_PERIODS,
}
_PACKED: Final = ("packed", "packed-synced", "unbatched-packed-synced")
_SYNCED: Final = ("synced", "packed-synced", "unbatched-synced", "unbatched-packed-synced")

_Callback = Callable[[Any, int], None]
"""Gets the result of a write, and PySyncObj's code for its error, or 0."""


class _Packer:
    """Packs writes as ``Batcher`` does: all that are waiting, up to ``MAX_ITEMS`` in a command, without a delay.

    :param add_many: a replicated method that takes a list of writes, and returns a list of results.
    """

    def __init__(self, add_many: Callable[..., object]) -> None:
        self._add_many = add_many
        self._waiting: deque[tuple[bytes, _Callback]] = deque()

    def add(self, command: bytes, callback: _Callback) -> None:
        """Queue a write. Any thread may call this."""
        self._waiting.append((command, callback))

    def flush(self) -> None:
        """Send the queued writes. Only PySyncObj's thread may call this."""
        while self._waiting:
            batch = [self._waiting.popleft() for _ in range(min(len(self._waiting), MAX_ITEMS))]
            commands, callbacks = zip(*batch, strict=True)
            self._add_many(list(commands), callback=partial(self._deliver, callbacks))

    def _deliver(self, callbacks: tuple[_Callback, ...], results: Any, error: int) -> None:
        if error:
            results = [None] * len(callbacks)
        for callback, result in zip(callbacks, results, strict=True):
            callback(result, error)

        # At the end of the tick, the next writes of these callers would be too late for it, and lose 2 ms.
        self.flush()


def _sync(path: str) -> None:
    """Write a file to the disk. On Linux, that includes what was written through ``mmap``."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fdatasync(descriptor)
    finally:
        os.close(descriptor)


def _transport_class(setup: str, journal: str) -> Any:
    """Return PySyncObj's own transport, or one that also syncs the journal if the setup asks for that."""
    transports: Any = importlib.import_module("pysyncobj.transport")
    if setup not in _SYNCED:
        return transports.TCPTransport

    class SyncingTransport(transports.TCPTransport):  # type: ignore[misc]
        """Syncs the journal before it sends a message, if the number of entries has changed since the last one.

        PySyncObj has no setting for that. This shows what syncs would cost. It does not make PySyncObj durable,
        because its term, its vote and its snapshots are still not synced.
        """

        def __init__(self, node: Any, *members: Any) -> None:
            super().__init__(node, *members)
            self._node = node
            self._synced_size = 0

        def send(self, member: Any, message: Any) -> Any:
            size = self._node._getRaftLogSize()
            if size != self._synced_size:
                _sync(journal)
                self._synced_size = size
            return super().send(member, message)

    return SyncingTransport


def _start_node(setup: str, journal: str, address: str, others: list[str]) -> Any:
    """Return a running node of PySyncObj."""
    # Imported by name, because it has no type stubs.
    library: Any = importlib.import_module("pysyncobj")

    class Total(library.SyncObj):  # type: ignore[misc]
        """Counts commands, as the application of the other cluster does."""

        def __init__(self) -> None:
            settings = library.SyncObjConf(journalFile=journal, **_SETUPS[setup])
            super().__init__(address, others, settings, transportClass=_transport_class(setup, journal))
            self.count = self.length = 0

        @library.replicated  # type: ignore[untyped-decorator]
        def add(self, command: bytes) -> int:
            return self._count(command)

        @library.replicated  # type: ignore[untyped-decorator]
        def add_many(self, commands: list[bytes]) -> list[int]:
            return [self._count(each) for each in commands]

        def _count(self, command: bytes) -> int:
            self.count += 1
            self.length += len(command)
            return self.count

    return Total()


def main(setup: str, journal: str, address: str, *others: str) -> None:
    """Run the node until standard input ends."""
    setup, new_command = split_setup(setup)
    total = _start_node(setup, journal, address, list(others))
    if setup in _PACKED:
        packer = _Packer(total.add_many)
        total.addOnTickCallback(packer.flush)
        add = packer.add
    else:
        add = total.add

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

        add(new_command(), callback=callback)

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
