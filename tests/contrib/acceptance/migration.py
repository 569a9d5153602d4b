"""
A migration changes a million items, or a million rows one by one. It must cause no election.

Its first leader is killed when some of its parts are committed. That must leave the data as it was, and the migration
must run again when that member is back.

``python -m tests.contrib.acceptance.migration --items 1000000``
"""

from __future__ import annotations

import argparse
import runpy
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from tests.contrib.kits.real_nodes.releases import KINDS, Deployment
from zlayer_consensus import blocking

__all__ = ["main", "migrate"]

_FILLED_AT_ONCE = 10_000
_TIMEOUT = 600.0


def _check_data(deployment: Deployment, node_id: int, items: int) -> None:
    calls = [("count", None), ("price_of", {"number": 0}), ("price_of", {"number": items - 1})]
    found = [deployment.request(node_id, "POST", f"/v1/calls/{name}?timeout=50", body) for name, body in calls]
    assert found == [(200, {"result": each}) for each in (items, 1, 1)], found


def _wait_for_migration(deployment: Deployment, node_id: int) -> dict[str, Any]:
    """Return the status of a member once it has started its migration."""
    deployment.wait_for(lambda: (deployment.status_of(node_id).get("release") or {}).get("is_migrating"), _TIMEOUT)
    return deployment.status_of(node_id)


def migrate(directory: Path, kind: str, items: int) -> str:
    """Run the scenario, and return a summary."""
    with Deployment(directory, kind, is_steady=False) as deployment:
        shop = runpy.run_path(f"{deployment.cluster.nodes[1].directory}/shop.py")["Shop"]
        with blocking.ApplicationClient(shop, deployment.addresses, timeout=_TIMEOUT) as client:
            for first in range(0, items, _FILLED_AT_ONCE):
                client.propose(shop.fill(first, min(first + _FILLED_AT_ONCE, items)))

        deployment.stop(1)
        deployment.start(1, "renamed")
        before = _wait_for_migration(deployment, 1)["last"]["index"]
        deployment.wait_for(lambda: deployment.status_of(2)["last"]["index"] > before + 2, _TIMEOUT)
        deployment.cluster.kill(1)
        _check_data(deployment, 2, items)

        deployment.start(1, "renamed")
        term, started = _wait_for_migration(deployment, 1)["term"], time.monotonic()
        deployment.put_in_service(1, _TIMEOUT)
        seconds = time.monotonic() - started
        _check_data(deployment, 1, items)
        deployment.wait_for(lambda: all(deployment.status_of(each)["release"]["leading"] == 2 for each in (2, 3)))
        statuses = [deployment.status_of(each) for each in (1, 2, 3)]
        assert [each["term"] for each in statuses] == [term] * 3, "the migration has caused an election"
        deployment.deploy("renamed", 2)
        _check_data(deployment, 2, items)
    stall = max(each["loop"]["longest"] for each in statuses)
    return f"{kind}: {items:,} items were migrated in {seconds:.1f} s; the longest stall of a node was {stall:.2f} s"


def main() -> int:
    """Run the scenario for both kinds of class."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--items", type=int, default=1_000_000)
    items = parser.parse_args().items
    for kind in KINDS:
        with TemporaryDirectory(prefix="zconsensus-") as directory:
            print(migrate(Path(directory), kind, items), flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
