"""
Measures the event loop's delay in an idle process, as a baseline for the delay that the machine itself causes.

``python -m tests.contrib.acceptance._baseline`` prints one line per second until it is killed: the longest delay in
that second, in milliseconds, measured by the same probe that the nodes use.
"""

from __future__ import annotations

import subprocess
import sys
from typing import Any

from tests import ROOT
from zlayer_consensus.node._base._clock import NodeClock
from zlayer_consensus.node._health._loop_lag import LoopProbe

__all__ = ["Baseline"]

_INTERVAL = 0.005


class Baseline:
    """An idle process that measures its own delays.

    :param path: the file for its output.
    """

    def __init__(self, path: str, environment: dict[str, str]) -> None:
        self._path = path
        with open(path, "wb") as output:
            self._process = subprocess.Popen(
                [sys.executable, "-m", __name__],
                cwd=ROOT,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=output,
            )

    def lines(self) -> int:
        """Return how many seconds it has measured."""
        return len(self._read())

    def longest(self, since: int) -> float:
        """Return the longest delay in milliseconds, ignoring the first ``since`` seconds."""
        return max(self._read()[since:], default=0.0)

    def _read(self) -> list[float]:
        with open(self._path, encoding="ascii") as file:
            return [float(line) for line in file.read().split("\n")[:-1]]

    def stop(self) -> None:
        """Kill the process."""
        self._process.kill()
        self._process.wait()


def main() -> None:
    """Print the longest delay of each second."""
    from twisted.internet import reactor
    from twisted.internet.task import LoopingCall

    clock: Any = reactor
    probes: list[tuple[LoopProbe, NodeClock]] = []

    def print_longest() -> None:
        if probes:
            last, last_timers = probes.pop()
            last_timers.stop()
            found = last.metrics()
            assert found is not None
            print(f"{found.longest * 1000:.1f}", flush=True)
        timers: Any = NodeClock(clock, lambda _what, error: print(error, file=sys.stderr))
        probe = LoopProbe(timers, None, _INTERVAL)
        probe.start()
        probes.append((probe, timers))

    _ = LoopingCall(print_longest).start(1.0)
    clock.run()


if __name__ == "__main__":
    main()
