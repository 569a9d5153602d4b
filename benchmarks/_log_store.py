"""Measures ``FileLogStore`` by itself, without a node or a network, as the Rust crate's figure does.

It runs as a program of its own, because a reactor can be started only once.
"""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from functools import partial
from itertools import count
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.internet.task import react

from tests.kits.system import child_environment
from zlayer_consensus import FileLogStore
from zlayer_consensus.raft import Entry, EntryKind, HardState, LogWrite

from ._measure import Row, measure_in_rounds
from ._outstanding import COMMAND, Outstanding

__all__ = ["measure_log_store"]

_WRITERS: Final = (1, 16, 64, 1000)


def measure_log_store(directory: str, rounds: int, seconds: float) -> Iterator[Row]:
    """Yield a row for each number of writers. Each appends one entry, and waits until that is durable."""
    numbers = count()

    def measure(writers: int, _name: object) -> dict[str, float]:
        command = [sys.executable, "-m", __name__, f"{directory}/{next(numbers)}", str(writers), str(seconds)]
        found: dict[str, float] = json.loads(subprocess.check_output(command, env=child_environment()))
        return found

    for writers in _WRITERS:
        [row] = measure_in_rounds({"FileLogStore": None}, rounds, partial(measure, writers))
        yield {"writers": writers, **row}


async def _main(reactor: Any, directory: str, writers: str, seconds: str) -> None:
    store, indexes, done = FileLogStore(directory, 1, reactor=reactor), count(1), Deferred[dict[str, float]]()
    await store.open()
    await store.write(LogWrite(hard_state=HardState(term=1)))

    def write(is_durable: Callable[[], None]) -> None:
        entry = Entry.make(next(indexes), 1, EntryKind.COMMAND, COMMAND)
        _ = store.write(LogWrite(entries=(entry,))).addCallbacks(lambda _: is_durable(), done.errback)

    Outstanding(write, int(writers), float(seconds), done.callback)
    print(json.dumps(await done))
    await store.close()


if __name__ == "__main__":
    react(_main, sys.argv[1:])
