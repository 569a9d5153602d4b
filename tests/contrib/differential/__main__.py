"""``python -m tests.contrib.differential``: compare the responses of etcd and of a node to random requests."""

from __future__ import annotations

import argparse
import signal
import sys
import tempfile
from itertools import islice

from tests.kits.real_nodes.clusters import Etcd

from ._comparison import comparison

_SHOWN = 20


def main() -> int:
    """Return 1 if a response differs."""
    parser = argparse.ArgumentParser(prog="python -m tests.contrib.differential", description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--requests", type=int, default=20_000)
    parser.add_argument("--grpc", action="store_true", help="use gRPC instead of JSON")
    options = parser.parse_args()
    if missing := Etcd.missing():
        parser.error(missing)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))  # so that the servers end, too
    differences = 0
    with (
        tempfile.TemporaryDirectory(prefix="zconsensus-differential-") as home,
        comparison(home, options.seed, grpc=options.grpc) as run,
    ):
        for difference in islice(run.run(options.requests), _SHOWN):
            print(difference, flush=True)
            differences += 1
        print(", ".join(f"{outcome}: {count}" for outcome, count in sorted(run.outcomes.items())))
    print(f"Seed {options.seed}, etcd {Etcd.version()}: {differences} differences")
    return 1 if differences else 0


if __name__ == "__main__":
    sys.exit(main())
