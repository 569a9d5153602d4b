"""``python -m benchmarks [PART ...]``: measure clusters of real nodes; ``make bench`` does it.

Each part is described in ``docs/concepts/performance.rst``, ``docs/howto/regions.rst`` or ``benchmarks/README.md``.
"""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import sys
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial

from tests.kits.real_nodes.clusters import Etcd, HttpCluster, ZLayer

from ._clients import measure_callers
from ._codec import measure_codec
from ._coordination import measure_coordination
from ._idle import measure_idle
from ._indexes import measure_indexes
from ._large_states import measure_large_states
from ._libraries import measure_libraries
from ._live_queries import measure_live_queries
from ._log_store import measure_log_store
from ._lost_leader import measure_lost_leaders
from ._machine import describe
from ._measure import ENCRYPTED, OURS, Row
from ._messages import measure_messages
from ._overload import measure_overload
from ._payments import measure_payments, missing_postgresql
from ._propose import measure_proposals, missing_pysyncobj
from ._protocols import measure_protocols, missing_h2load
from ._reads import measure_reads
from ._report import TABLES, Column, cells, save
from ._requests import CONNECTIONS, KINDS, TARGET_ROLES, cases, measure_requests
from ._sizes import measure_keys, measure_nodes
from ._sqlite import measure_sqlite
from ._toolkit import measure_toolkit
from ._wan import measure_wan, missing_wan


def main(arguments: Sequence[str] | None = None) -> int:
    """Measure, and print each result as soon as it is known."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks", description=__doc__)
    parser.add_argument(
        "parts", nargs="*", metavar="PART", help=f"one of {', '.join(TABLES)}; without any, all of them"
    )
    parser.add_argument(
        "--quick", action="store_true", help="small sizes; of requests, puts and gets of 100 bytes at the leader"
    )
    parser.add_argument("--save", action="store_true", help="put the results into docs/benchmark")
    parser.add_argument("--against", metavar="DIRECTORY", type=_checkout, help="another checkout, to compare with")
    parser.add_argument("--rounds", type=int, default=7, help="how often each case is measured; the median is reported")
    parser.add_argument("--seconds", type=float, default=1.0, help="the duration of each measurement")
    requests = parser.add_argument_group("requests", "lists with commas")
    requests.add_argument("--kinds", type=partial(_words, KINDS), help=", ".join(KINDS))
    requests.add_argument("--connections", type=_numbers, default=CONNECTIONS)
    requests.add_argument("--at", type=partial(_words, TARGET_ROLES), help=", ".join(TARGET_ROLES))
    requests.add_argument("--sizes", type=_numbers, help="bytes of a value")
    options = parser.parse_args(arguments)
    if unknown := sorted(set(options.parts) - set(TABLES)):
        parser.error(f"no such part: {', '.join(unknown)}; there are {', '.join(TABLES)}")
    options.kinds = options.kinds or (["put", "get"] if options.quick else KINDS)
    options.at = options.at or (["leader"] if options.quick else TARGET_ROLES)
    options.sizes = options.sizes or ([100] if options.quick else [100, 4 << 10, 256 << 10])
    # Exit cleanly, so that the nodes are stopped too.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    signal.signal(signal.SIGHUP, lambda *_: sys.exit(1))
    for missing in filter(
        None, [Etcd.missing(), missing_h2load(), missing_postgresql(), missing_pysyncobj(), missing_wan()]
    ):
        print(f"Left out: {missing}", file=sys.stderr)
    directory = tempfile.mkdtemp(prefix="zconsensus-bench-")
    try:
        about = describe(directory) | {"rounds": str(options.rounds)}
        for part in options.parts or TABLES:
            home = os.path.join(directory, part)
            os.mkdir(home)
            rows = _print(part, TABLES[part], _measure(part, home, options))
            if options.save and rows:
                save(part, about, rows)
            shutil.rmtree(home)
    finally:
        shutil.rmtree(directory)
    return 0


def _measure(part: str, home: str, options: argparse.Namespace) -> Iterator[Row]:
    """Measure one part, at full size or quickly."""
    quick, seconds = options.quick, options.seconds
    match part:
        case "libraries":
            yield from measure_libraries(home, 1 if quick else options.rounds, seconds / 5 if quick else seconds)
        case "toolkit":
            yield from measure_toolkit(home, options.rounds, seconds / 5 if quick else seconds, options.against)
        case "states":
            yield from measure_large_states(home, 20_000 if quick else 1_000_000, options.against)
        case "payments":
            accounts, duration = (1000, seconds / 5) if quick else (100_000, seconds)
            yield from measure_payments(home, accounts, options.rounds, duration, options.against)
        case "reads":
            yield from measure_reads(home, 1000 if quick else 100_000, options.rounds, seconds / (10 if quick else 2))
        case "callers":
            yield from measure_callers(home, options.rounds, seconds / 5 if quick else seconds)
        case "requests":
            wanted = cases(options.kinds, options.at, options.sizes, options.connections)
            with _clusters(home, options.against) as clusters:
                yield from measure_requests(clusters, wanted, options.rounds, seconds)
        case "protocols":
            yield from measure_protocols(home, options.connections, options.rounds, seconds)
        case "coordination":
            watchers, leases = (100, 1000) if quick else (1000, 10_000)
            yield from measure_coordination(home, watchers, leases, options.rounds, seconds)
        case "log":
            yield from measure_log_store(home, options.rounds, seconds / 5 if quick else seconds)
        case "codec":
            yield from measure_codec(options.rounds)
        case "messages":
            yield from measure_messages()
        case "proposals":
            yield from measure_proposals(home, options.rounds, seconds, options.against)
        case "indexes":
            yield from measure_indexes(home, [1000, 50_000] if quick else [1000, 10**6])
        case "live":
            yield from measure_live_queries(home, 500 if quick else 10_000, (1 if quick else 5) * seconds)
        case "overload":
            yield from measure_overload(home, (10 if quick else 20) * seconds, options.against)
        case "sqlite":
            applications = ["objects", "small"] if quick else ["objects", "small", "million", "large"]
            yield from measure_sqlite(home, applications, (3 if quick else 10) * seconds)
        case "nodes":
            yield from measure_nodes(home, [3] if quick else [3, 5, 7], options.rounds, seconds)
        case "keys":
            counts = [1000, 10_000] if quick else [1000, 100_000, 1_000_000]
            yield from measure_keys(home, counts, (1 if quick else 10) * seconds)
        case "idle":
            # Python compiles the modules at their first import, and the process keeps the memory that this takes.
            with _clusters(os.path.join(home, "first"), options.against, also_encrypted=True):
                pass
            with _clusters(home, options.against, also_encrypted=True) as clusters:
                yield from measure_idle(clusters, 10 if quick else 60)
        case "kills":
            yield from measure_lost_leaders(home, *((3, 1) if quick else (30, 10)))
        case "wan":
            yield from measure_wan(home, 0.1 if quick else 1.0)


@contextmanager
def _clusters(home: str, against: str | None, *, also_encrypted: bool = False) -> Iterator[dict[str, HttpCluster]]:
    """Start a three-node cluster of each kind, and stop them afterwards."""
    clusters: dict[str, HttpCluster] = {}
    with ExitStack() as stack:

        def start(name: str, cluster: HttpCluster) -> None:
            clusters[name] = stack.enter_context(cluster)
            cluster.wait_ready()  # otherwise the next cluster may pick the same ports

        start(OURS, ZLayer(os.path.join(home, "here")))
        if also_encrypted:
            start(ENCRYPTED, ZLayer(os.path.join(home, "tls"), encrypted=True))
        if against:
            start("against", ZLayer(os.path.join(home, "against"), source=against))
        if not Etcd.missing():
            start(Etcd.name(), Etcd(os.path.join(home, "etcd")))
        yield clusters


def _print(title: str, columns: Sequence[Column], rows: Iterable[Row]) -> list[Row]:
    """Print the rows as they come, and return them."""
    widths = [max(len(column.heading), column.width) for column in columns]
    print(
        f"\n{title}\n" + "  ".join(column.heading.ljust(width) for column, width in zip(columns, widths, strict=True)),
        flush=True,
    )
    seen = []
    for row in rows:
        seen.append(row)
        print("  ".join(cell.ljust(width) for cell, width in zip(cells(columns, row), widths, strict=True)), flush=True)
    return seen


def _checkout(path: str) -> str:
    # Its nodes would otherwise run the installed code, and look just as fast.
    if not os.path.isdir(os.path.join(path, "zlayer_consensus")):
        raise argparse.ArgumentTypeError(f"{path} is not a checkout of this project")
    return path


def _words(allowed: Sequence[str], text: str) -> list[str]:
    words = text.split(",")
    if unknown := [word for word in words if word not in allowed]:
        raise argparse.ArgumentTypeError(f"{unknown[0]!r} is not one of {', '.join(allowed)}")
    return words


def _numbers(text: str) -> list[int]:
    return [int(each) for each in text.split(",")]


if __name__ == "__main__":
    sys.exit(main())
