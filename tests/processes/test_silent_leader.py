"""What the other members do if the leader's process is suspended, or a connection to it is dropped."""

from __future__ import annotations

import json
import signal
from pathlib import Path
from unittest import skipIf

import pytest
from twisted.internet.defer import Deferred, gatherResults
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.applications import keys
from tests.kits.network.machines import INIT, MISSING, Machines
from tests.kits.real_nodes.processes import WAIT_TIMEOUT, ProcessesTestCase
from tests.kits.web.sessions import session_headers

JSON = {"Content-Type": "application/json"}

DROP_CONNECTION = rf"""{INIT}
export ZCONSENSUS_CONFIG=cluster/node-1/node.toml ZCONSENSUS_NODE__TRANSPORT=http
zconsensus init cluster --application {keys.NAME} node-1=10.0.0.1 node-2=10.0.0.2 node-3=10.0.0.3 >/dev/null

call() {{
    curl --silent --cacert cluster/node-1/authority.pem --oauth2-bearer $(cat cluster/tokens/operator) \
        --max-time 60 "https://10.0.0.1:8001/v1/$1?timeout=120" "${{@:2}}"
}}

# Packets that use this table vanish without an error, as at a NAT that has forgotten their connection.
ip neighbour add 10.0.0.99 lladdr 02:00:00:00:00:99 dev eth0
ip route add default via 10.0.0.99 table 99

# On a busy machine, the node may replace the connection or the leader before the call is made.
for attempt in 1 2 3 4 5; do
    zconsensus transfer node-2 >/dev/null
    head -c 200000 /dev/zero | call keys/large --upload-file - >/dev/null
    port=$(ss -tinOH dst 10.0.0.2:7001 | sed -nE 's/.* 10.0.0.1:([0-9]+) .*bytes_acked:[0-9]{{6}}.*/\1/p' | head -1)
    ip rule add ipproto tcp sport $port table 99
    call sessions --json '{{}}' --write-out ' after %{{time_total}} s\n' >response
    grep -q '"session"\|leader has changed' response || break
done
cat response
"""
"""Drops the connection over which node 1 has forwarded a large write, and then forwards a call that is not repeated."""


@pytest.mark.slow
class SuspendedLeaderTests(ProcessesTestCase):
    async def test_forwarded_calls_end_because_there_is_a_new_leader(self) -> None:
        # With TLS, a call that needs a new connection would never be sent, and would fail definitely.
        cluster = self.new_cluster(encrypted=False)
        cluster.prepare(3)
        for node_id, node in cluster.nodes.items():
            # A stream would notice the silence by itself, and might be the first to end the calls.
            path = Path(node.directory, "node.toml")
            path.write_text(path.read_text("utf-8").replace("[node]", '[node]\ntransport = "http"'), "utf-8")
            cluster.restart(node_id)
        await cluster.wait_ready(timeout=WAIT_TIMEOUT)

        leader = await cluster.leader(WAIT_TIMEOUT)
        follower = leader % 3 + 1
        _, _, body = await cluster.request(follower, "POST", "/v1/sessions", body=b"{}", headers=JSON)
        session = session_headers(json.loads(body))

        cluster.kill(leader, signal.SIGSTOP)
        requests = [
            cluster.request(
                follower, "POST", "/v1/calls/Add?timeout=120", body=b"{}", headers=JSON | session, timeout=WAIT_TIMEOUT
            ),
            cluster.request(follower, "DELETE", "/v1/members/9?timeout=120", timeout=WAIT_TIMEOUT),
        ]
        for code, _, body in await gatherResults(map(Deferred.fromCoroutine, requests), consumeErrors=True):
            self.assertEqual(code, 504, body)
            self.assertIn(b"the leader has changed", body)

    async def test_members_with_tls_do_not_take_its_silence_for_the_end_of_its_process(self) -> None:
        cluster = self.new_cluster()
        cluster.start(3)
        await cluster.wait_ready(timeout=WAIT_TIMEOUT)
        leader = await cluster.leader(WAIT_TIMEOUT)

        cluster.kill(leader, signal.SIGSTOP)
        await cluster.leader(WAIT_TIMEOUT, besides=leader)

        for node in cluster.nodes.values():
            log = Path(node.log_path).read_text("utf-8")
            self.assertNotIn(f"has lost its leader, node {leader} (Connection", log)


@pytest.mark.slow
@skipIf(MISSING, MISSING)
class DroppedConnectionTests(SynchronousTestCase):
    def test_forwarded_call_ends_because_the_kernel_closes_the_connection(self) -> None:
        machines = Machines()
        self.addCleanup(machines.close)
        printed = machines.type(DROP_CONNECTION, timeout=200)
        self.assertIn("outcome_unknown", printed)
        self.assertIn("ConnectionLost", printed)
