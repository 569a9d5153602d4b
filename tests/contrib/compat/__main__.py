"""Run programs that were written for etcd against three nodes, and compare the results with etcd's.

Most parts run at the same time, because they mostly wait. Those that need a quiet machine follow, one by one. The exit
status is 0 if all have the recorded results, 1 if one has not, and 77 if none has failed, but this machine lacks
something for one of them.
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
from http.client import HTTPException
from pathlib import Path

from tests.contrib.kits.real_nodes.clusters import Store
from tests.kits.real_nodes import postgresql
from tests.kits.real_nodes.clusters import Etcd, HttpCluster

from . import _control_plane, _etcdctl, _kubernetes, _page, _patroni
from ._environment import Failed, install
from ._suites import GRPC_SUITES, SUITES

INCOMPLETE = 77
"""The exit status for "skipped", as in Automake."""

Part = Callable[[Path, bool], str]
"""Runs in an empty directory, with etcd if its second argument is true, and returns its result."""


def run_patroni(directory: Path, etcd: bool) -> str:
    """Run Patroni on a cluster of its own, with TLS. Our nodes also require its password, and limit it to its keys."""
    home = directory / "store"
    store: HttpCluster
    if etcd:
        store = Etcd(str(home), client_tls=True)
    else:
        rights = {"READ": '["/service/"]', "WRITE": '["/service/"]', "ADMINISTER": "false"}
        variables = {f"ZCONSENSUS_CLIENTS__DEMO__{name}": value for name, value in rights.items()}
        store = Store(str(home), encrypted=True, client_tls=True, token=secrets.token_hex(32), variables=variables)
    with store:
        store.wait_ready()
        return _patroni.Scenario(store, home / "server" / "server" / "authority.pem", "demo", directory).run()


TOGETHER: dict[str, Part] = {
    **{name: suite.run for name, suite in GRPC_SUITES.items()},
    "etcdctl": _etcdctl.run,
    "kubernetes": _kubernetes.run,
    "postgresql-page": lambda directory, _etcd: _page.follow_postgresql(directory),
    "patroni": run_patroni,
}
ALONE: dict[str, Part] = {
    "etcd-page": lambda directory, _etcd: _page.follow_etcd(directory),
    "etcdctl-perf": _etcdctl.check_performance,
    "kubernetes-restart": partial(_kubernetes.run, rolling=True),
    "kubernetes-large": partial(_kubernetes.run, large=True),
}
PARTS = [*SUITES, *TOGETHER, *ALONE]
WITH_KUBERNETES = {"kubernetes", "kubernetes-restart", "kubernetes-large", "etcd-page"}
NEEDS = {
    postgresql.missing: {"patroni", "postgresql-page"},
    _patroni.sandbox_missing: {"patroni", "postgresql-page", "etcd-page"},
    _etcdctl.missing: {*GRPC_SUITES, "etcdctl", "etcdctl-perf", "etcd-page"},
    _control_plane.missing: WITH_KUBERNETES,
    Etcd.missing: {"etcd-page"},
}
"""Functions that return what this machine lacks, and the parts that need it."""


def report(name: str, part: Part, directory: Path, etcd: bool) -> bool:
    """Run a part, print its result, and return whether it has succeeded."""
    home = directory / name
    home.mkdir()
    try:
        print(f"{name}: ok: {part(home, etcd)}", flush=True)
    except (Failed, OSError, HTTPException, subprocess.TimeoutExpired) as error:
        print(f"{name}: FAILED: {error}", flush=True)
        return False
    return True


def run_together(names: list[str], directory: Path, etcd: bool) -> bool:
    """Run parts at the same time, and return whether all have succeeded."""
    parts = {name: TOGETHER[name] for name in names if name in TOGETHER}
    with ExitStack() as stack:
        if suites := [name for name in names if name in SUITES]:
            store = stack.enter_context((Etcd if etcd else Store)(str(directory / "store")))
            store.wait_ready()
            # Each suite knows one address. They take different ones, so that the leader and followers serve some.
            for number, name in enumerate(suites):
                parts[name] = partial(run_suite, name, store.address(number % store.nodes)[1])
        patroni = parts.pop("patroni", None)
        threads = stack.enter_context(ThreadPoolExecutor(len(PARTS)))
        running = [threads.submit(report, name, part, directory, etcd) for name, part in parts.items()]
        # In this thread, so that Ctrl-C ends its processes.
        succeeded = patroni is None or report("patroni", patroni, directory, etcd)
        return all(future.result() for future in running) and succeeded


def run_suite(name: str, port: int, directory: Path, _etcd: bool) -> str:
    return SUITES[name].run(port, directory)


def prepare(names: list[str]) -> list[str]:
    """Install what the parts need, and return those that this machine can run."""
    for missing, parts in NEEDS.items():
        if (concerned := [name for name in names if name in parts]) and (problem := missing()):
            print(f"{', '.join(concerned)}: SKIPPED: {problem}", flush=True)
            names = [name for name in names if name not in parts]
    if not {*SUITES, "patroni", "postgresql-page"}.isdisjoint(names):
        install()
    if not WITH_KUBERNETES.isdisjoint(names):
        _control_plane.install()
    return names


def main() -> int:
    """Run the command; return its exit status."""
    parser = argparse.ArgumentParser(prog="python -m tests.contrib.compat", description=__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"{', '.join(PARTS)}; by default all")
    parser.add_argument("--etcd", action="store_true", help="use etcd instead, to reproduce the recorded results")
    options = parser.parse_args()
    if unknown := set(options.parts) - set(PARTS):
        parser.error(f"no such part: {', '.join(sorted(unknown))}")
    if options.etcd and Etcd.missing():
        parser.error(Etcd.missing())
    wanted = [name for name in PARTS if name in (options.parts or PARTS)]
    if options.etcd:
        wanted = [name for name in wanted if not name.endswith("-page")]  # they start our nodes
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that no node or server is left behind
    names = prepare(wanted)
    directory = Path(tempfile.mkdtemp(prefix="compat-"))
    results = [run_together(names, directory, options.etcd)]
    results += [report(name, ALONE[name], directory, options.etcd) for name in names if name in ALONE]
    if not all(results):
        print(f"The logs and data are in {directory}")
        return 1
    shutil.rmtree(directory)
    return 0 if names == wanted else INCOMPLETE


if __name__ == "__main__":
    sys.exit(main())
