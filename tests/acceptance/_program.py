"""Runs a program that needs a local cluster: creates its directory, stops its nodes, and returns the exit code."""

from __future__ import annotations

import atexit
import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Callable, Coroutine, Mapping
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.task import react

from tests.kits.real_nodes.local_cluster import LocalCluster
from tests.kits.system import ClusterFailed
from zlayer_consensus._util.clock import install_monotonic_clock
from zlayer_consensus.errors import ExitCode


def run_with_cluster(
    name: str,
    main: Callable[[LocalCluster, Any], Coroutine[Any, Any, None]],
    *,
    raft: Mapping[str, Any] | None = None,
    storage: Mapping[str, Any] | None = None,
    application: str,
    deadline: float | None = None,
    make_cluster: Callable[..., LocalCluster] = LocalCluster,
) -> int:
    """Run a coroutine with a local cluster, stop the nodes at its end, and return the exit code.

    The nodes' directory is removed. If the coroutine fails, it is kept, and its path is printed.

    :param name: part of the directory's name.
    :param main: the coroutine function. It is called with the cluster, whose nodes are not started yet, and the
        reactor.
    :param raft, storage: settings for these tables in every node's configuration file.
    :param application: the application, as in the configuration file.
    :param deadline: seconds after which the coroutine fails.
    :param make_cluster: takes the arguments of ``LocalCluster``.
    """
    directory = tempfile.mkdtemp(prefix=f"zconsensus-{name}-")
    outcome: list[str] = []

    async def run(reactor: Any) -> None:
        install_monotonic_clock(reactor)
        token = os.environ.get("ZCONSENSUS_TOKEN", "")
        cluster = make_cluster(directory, reactor, raft=raft, storage=storage, application=application, token=token)
        # The nodes must stop however the program ends.
        atexit.register(cluster.stop)
        reactor.addSystemEventTrigger("before", "shutdown", cluster.stop)
        signal.signal(signal.SIGHUP, lambda *_: reactor.callFromThread(reactor.stop))
        try:
            await _within(deadline, Deferred.fromCoroutine(main(cluster, reactor)), reactor)
        except Exception as error:
            outcome.append(str(error) if isinstance(error, ClusterFailed) else f"{type(error).__name__}: {error}")
        else:
            outcome.append("")
        await cluster.close()

    try:
        react(run)
    except SystemExit as leaving:
        if leaving.code not in (0, None) and not outcome:
            outcome.append(f"exit code {leaving.code}")
    if outcome and outcome[0]:
        print(f"FAILED: {outcome[0]}\nThe nodes are stopped, their directories are in {directory}", file=sys.stderr)
        return ExitCode.UNAVAILABLE
    shutil.rmtree(directory)
    if not outcome:
        print("interrupted; the nodes are stopped", file=sys.stderr)
        return ExitCode.CANCELLED
    return ExitCode.OK


def _within(seconds: float | None, main: Deferred[None], reactor: Any) -> Deferred[None]:
    """Return a Deferred for the result, which fails after the deadline even if the coroutine ignores cancellation."""
    ended: Deferred[None] = Deferred()
    timer = None

    def late() -> None:
        ended.errback(ClusterFailed(f"not done after {seconds:g} s"))
        main.cancel()

    def finished(result: Any) -> None:
        if not ended.called:
            if timer is not None:
                timer.cancel()
            ended.callback(result)

    if seconds is not None:
        timer = reactor.callLater(seconds, late)
    _ = main.addBoth(finished)
    return ended
