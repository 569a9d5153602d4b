"""What the machine of a removed member gets from a cluster with a token, if it goes on listening."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import NamedTuple

import pytest

from tests.kits.real_nodes.token_cluster import TIMEOUT, TokenCluster
from tests.kits.real_nodes.token_member import Append, Items
from tests.kits.system import wait_for
from zlayer_consensus.errors import MembershipRefused
from zlayer_consensus.network import request_limits

pytestmark = pytest.mark.slow


class Seen(NamedTuple):
    path: str
    headers: dict[str, str]
    body: bytes


@contextmanager
def recording(address: str) -> Iterator[list[Seen]]:
    """Listen at an address, and keep the requests."""
    seen = []

    class Recorder(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            headers = {name.lower(): value for name, value in self.headers.items()}
            body = self.rfile.read(int(headers.pop("content-length", 0)))
            seen.append(Seen(self.path, headers, body))
            self.send_error(503)

        do_GET = do_POST

        def log_message(self, *_: object) -> None:
            """Keep the output short."""

    host, port = address.split(":")
    with ThreadingHTTPServer((host, int(port)), Recorder) as server:
        Thread(target=server.serve_forever).start()
        try:
            yield seen
        finally:
            server.shutdown()


def status_of(address: str, request: Seen) -> int:
    with closing(HTTPConnection(address, timeout=TIMEOUT)) as connection:
        method = "GET" if request.path == "/raft/stream" else "POST"
        connection.request(method, request.path, request.body, request.headers)
        return connection.getresponse().status


def check_that_nothing_admits(cluster: TokenCluster, seen: list[Seen]) -> None:
    """Repeat the requests at each running member: unchanged, for each other RPC, and with it as their target."""
    for request in {each.headers["x-zlayer-proof"]: each for each in seen}.values():
        for node_id in cluster.processes:
            address = cluster.peer_addresses[node_id]
            # A request that names no node can only ask who is there.
            if (request.path, request.headers["x-zlayer-to"]) != ("/raft/identify", "0:-"):
                assert status_of(address, request) in (401, 412), request

            for path in {f"/raft/{name}" for name in (*request_limits(), "stream")} - {request.path}:
                assert status_of(address, request._replace(path=path, body=b"")) == 401, path

            target = f"{node_id}:{cluster.at(node_id).status().incarnation}"
            headers = {**request.headers, "x-zlayer-to": target}
            assert status_of(address, request._replace(headers=headers)) == 401, request


def test_removed_member_never_sees_a_token_and_what_it_sees_admits_it_nowhere(tmp_path: Path) -> None:
    with ExitStack() as cleanup:
        cluster = TokenCluster(tmp_path, cleanup, 4)
        old_token, removed = cluster.token, cluster.peer_addresses[3]
        cluster.start(1, 2, 3, 4)
        cluster.wait_until_ready(1, 2, 3, 4)
        cluster.client.propose(Append("before"))
        cluster.stop(4)
        cluster.client.remove_member(3)
        cluster.stop(3)
        seen = cleanup.enter_context(recording(removed))

        # The operator names the wrong address for a new member.
        with pytest.raises(MembershipRefused):
            cluster.client.add_member(5, removed, role="learner")
        assert seen
        check_that_nothing_admits(cluster, list(seen))
        cluster.replace_token()

        # A member that has missed the removal starts, and then a node joins whose setting has the old address.
        cluster.start(4)
        cluster.wait_until_ready(4)
        cluster.start(5, join=[removed, cluster.peer_addresses[1]])
        cluster.client.add_member(5, cluster.peer_addresses[5], role="learner")
        cluster.wait_until_ready(5)
        for sender in ("4:", "5:"):
            wait_for(sender, lambda: any(each.headers["x-zlayer-from"].startswith(sender) for each in seen))  # noqa: B023

        assert any(each.headers["x-zlayer-to"].startswith("3:") for each in seen)
        assert old_token not in repr(seen)
        assert cluster.token not in repr(seen)
        check_that_nothing_admits(cluster, list(seen))
        cluster.at(5).propose(Append("after"))
        assert cluster.at(5).query(Items()) == ["before", "after"]
