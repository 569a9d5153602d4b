"""``make cluster``: three nodes on this machine, until Ctrl-C."""

from __future__ import annotations

import signal
import sys
from contextlib import suppress

from ._local_cluster import Node, run_with_cluster


def _keep(_directory: str, nodes: list[Node]) -> None:
    url = f"http://{nodes[0].client_address}"
    print(f"Watch the cluster in a browser, at {url}/ui/")
    print("Try, at any of the nodes:")
    print(f"  curl -X PUT --data-binary hello {url}/v1/kv/greeting")
    print(f"  curl {url}/v1/kv/greeting")
    print(f"  curl {url}/v1/status")
    with suppress(KeyboardInterrupt):
        print("Ctrl-C stops the nodes and removes their data.", flush=True)
        while True:
            signal.pause()


if __name__ == "__main__":
    sys.exit(run_with_cluster(_keep))
