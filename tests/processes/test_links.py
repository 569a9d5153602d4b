"""Real nodes on links that are slow or drop large packets, using the kernel's TCP."""

from __future__ import annotations

from unittest import skipIf

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.applications import keys
from tests.kits.network.machines import INIT, MISSING, Machines
from tests.kits.real_nodes.processes import STEADY_LEADER

CLUSTER = rf"""{INIT}
export ZCONSENSUS_CONFIG=cluster/node-1/node.toml
zconsensus init cluster --application {keys.NAME} node-1=10.0.0.1 node-2=10.0.0.2 node-3=10.0.0.3 >/dev/null
zconsensus transfer node-2 >/dev/null
"""
"""Node 2 leads. The commands run on the machine of node 1."""


@pytest.mark.slow
@skipIf(MISSING, MISSING)
class LinkTests(SynchronousTestCase):
    def run_script(self, script: str, transport: str = "stream") -> str:
        machines = Machines()
        self.addCleanup(machines.close)
        settings = f"export ZCONSENSUS_NODE__TRANSPORT={transport}\n"
        settings += "".join(f"export ZCONSENSUS_RAFT__{key.upper()}={value}\n" for key, value in STEADY_LEADER.items())
        return machines.type(settings + CLUSTER + script, timeout=200)

    def test_leader_with_wrong_mtu_is_diagnosed_and_writes_still_succeed(self) -> None:
        printed = self.run_script("""
            nsenter --net=/proc/1/ns/net ip link set lan2 mtu 1400
            ssh 10.0.0.2 ip link set eth0 gso_max_segs 1
            printf '{"key": "aw==", "value": "%s"}' $(head -c 3000 /dev/zero | base64 -w0) >put
            zconsensus doctor --timeout 3
            ssh 10.0.0.2 'zconsensus propose Put "$(<put)" --timeout 1 --endpoints 10.0.0.2:8001'
            zconsensus propose Put "$(<put)" --timeout 60 && echo written
            ssh 10.0.0.2 cat /var/lib/log
        """)
        self.assertIn("cannot complete a write of 16 KiB", printed)
        self.assertIn("written\n", printed)
        self.assertIn("its entries do not reach them", printed)

    def assert_leader_survives_slow_uplink(self, transport: str) -> None:
        """The value needs longer than ``rpc_timeout`` to reach both followers."""
        printed = self.run_script(
            """
            ssh 10.0.0.2 tc qdisc add dev eth0 root tbf rate 2mbit burst 16kb latency 100ms
            head -c 900000 /dev/zero | curl --fail --silent --show-error --upload-file - \\
                --cacert cluster/node-1/authority.pem --oauth2-bearer $(cat cluster/tokens/operator) \\
                'https://10.0.0.1:8001/v1/keys/large?timeout=60' && echo written
            ssh 10.0.0.2 cat /var/lib/log
            """,
            transport,
        )
        self.assertIn("written\n", printed)
        self.assertNotIn("no longer leads", printed)

    def test_leader_survives_slow_uplink_with_stream_transport(self) -> None:
        self.assert_leader_survives_slow_uplink("stream")

    def test_leader_survives_slow_uplink_with_http_transport(self) -> None:
        self.assert_leader_survives_slow_uplink("http")
