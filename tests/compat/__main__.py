"""Run programs that were written for etcd against three nodes, and compare the results with etcd's.

All parts run at the same time, because they mostly wait. The exit status is 0 if all have etcd's results, 1 if one has
not, and 77 if none has failed, but this machine lacks something for one of them.
"""

from __future__ import annotations

import argparse
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from tests.bench._clusters import Etcd, HttpCluster, ZLayer

from . import _page, _patroni
from ._environment import Failed, install
from ._suites import SUITES

WITH_POSTGRESQL = ["patroni", "page"]
PARTS = [*SUITES, *WITH_POSTGRESQL]
INCOMPLETE = 77
"""The exit status for "skipped", as in Automake."""


def run_suite(name: str, port: int, directory: Path, retry: bool) -> str:
    """Run a suite; with ``retry``, a second time if it fails."""
    try:
        return SUITES[name].run(port, directory / name)
    except Failed as error:
        if not retry:
            raise
        print(f"{name}: will run again after: {error}", flush=True)
    return f"{SUITES[name].run(port, directory / name)} (at the second attempt)"


def run_patroni(directory: Path, etcd: bool) -> str:
    """Run Patroni on a cluster of its own, with TLS. Our nodes also require its password, and limit it to its keys."""
    home = directory / "patroni-store"
    store: HttpCluster
    if etcd:
        store = Etcd(str(home), client_tls=True)
    else:
        rights = {"READ": '["/service/"]', "WRITE": '["/service/"]', "ADMINISTER": "false"}
        variables = {f"ZCONSENSUS_CLIENTS__DEMO__{name}": value for name, value in rights.items()}
        store = ZLayer(str(home), encrypted=True, client_tls=True, token=secrets.token_hex(32), variables=variables)
    with store:
        store.wait_ready()
        return _patroni.Scenario(store, home / "server" / "server" / "authority.pem", "demo", directory).run()


def report(name: str, part: Callable[[], str]) -> bool:
    """Run a part, print its result, and return whether it has succeeded."""
    try:
        print(f"{name}: ok: {part()}", flush=True)
    except (Failed, TimeoutError, subprocess.TimeoutExpired) as error:
        print(f"{name}: FAILED: {error}", flush=True)
        return False
    return True


def run(names: list[str], directory: Path, etcd: bool, retry: bool) -> bool:
    """Run parts at the same time, and return whether all have succeeded."""
    parts: dict[str, Callable[[], str]] = {}
    with ExitStack() as stack:
        if suites := [name for name in names if name in SUITES]:
            store = stack.enter_context((Etcd if etcd else ZLayer)(str(directory / "store")))
            store.wait_ready()
            # Each suite knows one address. They take different ones, so that the leader and followers serve some.
            for number, name in enumerate(suites):
                parts[name] = partial(run_suite, name, store.address(number % store.nodes)[1], directory, retry)
        if "page" in names:
            parts["page"] = partial(_page.follow, directory / "page")
        threads = stack.enter_context(ThreadPoolExecutor(len(PARTS)))
        running = [threads.submit(report, name, part) for name, part in parts.items()]
        # In this thread, so that Ctrl-C ends its processes.
        patroni = "patroni" not in names or report("patroni", partial(run_patroni, directory, etcd))
        return all(future.result() for future in running) and patroni


def main() -> int:
    """Run the command; return its exit status."""
    parser = argparse.ArgumentParser(prog="python -m tests.compat", description=__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"{', '.join(PARTS)}; by default all")
    parser.add_argument("--etcd", action="store_true", help="use etcd instead, to reproduce the recorded results")
    parser.add_argument(
        "--retry", action="store_true", help="run a suite again if it fails: some tests assume an idle machine"
    )
    options = parser.parse_args()
    if unknown := set(options.parts) - set(PARTS):
        parser.error(f"no such part: {', '.join(sorted(unknown))}")
    if options.etcd and Etcd.missing():
        parser.error(Etcd.missing())
    names = [name for name in PARTS if name in (options.parts or PARTS)]
    if options.etcd and "page" in names:
        names.remove("page")  # it starts our nodes
    missing = _patroni.missing()
    skipped = [name for name in names if missing and name in WITH_POSTGRESQL]
    for name in skipped:
        print(f"{name}: SKIPPED: {missing}", flush=True)
        names.remove(name)
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that no node or server is left behind
    install()
    directory = Path(tempfile.mkdtemp(prefix="compat-"))
    if not run(names, directory, options.etcd, options.retry):
        print(f"The logs and data are in {directory}")
        return 1
    shutil.rmtree(directory)
    return INCOMPLETE if skipped else 0


if __name__ == "__main__":
    sys.exit(main())
