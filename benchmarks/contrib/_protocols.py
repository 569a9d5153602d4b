"""Compares this store with etcd's fastest protocol, gRPC, with and without TLS. ``h2load`` drives both."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from benchmarks._measure import OURS, Meter, Row, measure_in_rounds, summary
from tests.contrib.kits.real_nodes.clusters import Store
from tests.kits.real_nodes.clusters import Etcd, HttpCluster

__all__ = ["measure_protocols", "missing_h2load"]

_KEY, _VALUE = b"key", b"0123456789" * 10


def missing_h2load() -> str:
    """Return installation advice if h2load is not installed, and otherwise an empty string."""
    return "" if shutil.which("h2load") else "h2load is not installed; on Debian: apt install nghttp2-client"


def measure_protocols(directory: str, concurrency: Sequence[int], rounds: int, seconds: float) -> Iterator[Row]:
    """Yield rows for puts and gets of one key at the leader, first without TLS, then with TLS on all ports."""
    if missing_h2load() or Etcd.missing():
        return
    for tls in (False, True):
        home = os.path.join(directory, "tls" if tls else "plain")
        with ExitStack() as stack:
            ours = stack.enter_context(Store(os.path.join(home, "here"), encrypted=tls, client_tls=tls))
            ours.wait_ready()  # otherwise the next cluster may pick the same ports
            etcd = stack.enter_context(Etcd(os.path.join(home, "etcd"), peer_tls=tls, client_tls=tls))
            etcd.wait_ready()
            clusters = {OURS: ours, Etcd.name("gRPC"): etcd}
            for kind in ("put", "get"):
                for count in concurrency:
                    measure = partial(_measure, home=Path(home), kind=kind, count=count, seconds=seconds)
                    for row in measure_in_rounds(clusters, rounds, measure):
                        yield {"kind": kind, "tls": "yes" if tls else "no", "connections": count, **row}


def _measure(cluster: HttpCluster, home: Path, kind: str, count: int, seconds: float) -> dict[str, float]:
    leader = cluster.leader()
    body, log = home / "body", home / "requests.log"
    url = "{}://{}:{}".format("https" if cluster.tls else "http", *cluster.address(leader))
    if isinstance(cluster, Etcd):
        # The fields of PutRequest and RangeRequest in protobuf, behind gRPC's prefix. As with etcd's own clients, all
        # requests share one connection.
        message = b"\x0a%c%b" % (len(_KEY), _KEY) + (b"\x12%c%b" % (len(_VALUE), _VALUE) if kind == "put" else b"")
        body.write_bytes(len(message).to_bytes(5, "big") + message)
        arguments = [f"-m{count}", f"-d{body}", "-Hcontent-type: application/grpc", "-Hte: trailers"]
        url += f"/etcdserverpb.KV/{'Put' if kind == 'put' else 'Range'}"
    else:
        body.write_bytes(_VALUE)
        arguments = ["--h1", f"-c{count}", *([f"-d{body}", "-H:method: PUT"] if kind == "put" else [])]
        url += f"/v1/kv/{_KEY.decode()}"
    # Handshakes are over before the measurement starts.
    warm_up = 0.2 + (count / 100 if cluster.tls else 0)
    times = [f"--warm-up-time={warm_up * 1000:.0f}ms", f"--duration={seconds * 1000:.0f}ms"]
    log.unlink(missing_ok=True)
    command = ["h2load", *arguments, *times, f"--log-file={log}", url]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        next(line for line in process.stdout if line.startswith("Main benchmark duration is started"))
        meter = Meter(cluster)
        output = process.stdout.read()
    rows = [line.split() for line in log.read_text(encoding="ascii").splitlines()]
    latencies = [int(microseconds) / 1e6 for _, status, microseconds in rows if status == "200"]
    # gRPC reports an error with status 200, but without a body.
    received = re.search(r"\((\d+)\) data", output)
    if not latencies or not received or int(received[1]) < len(rows) * (len(_VALUE) if kind == "get" else 10):
        raise ConnectionError(f"{url} failed:\n{output}")
    return {**summary(seconds, latencies), **meter.per_request(leader, len(latencies))}
