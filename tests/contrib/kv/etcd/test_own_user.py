"""etcd's protocols at a node on loopback that serves only its own user."""

from __future__ import annotations

import json
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

import zlayer_consensus as zc
from tests.kits.system import free_ports
from zlayer_consensus._adapters.reactor import private_reactor
from zlayer_consensus.contrib import kv


@pytest.mark.slow
def test_refusal_has_the_text_of_etcd_and_names_the_ways_out(tmp_path: Path) -> None:
    member = zc.InitialMember(1, *(f"127.0.0.1:{port}" for port in free_ports(2)))
    reactor = private_reactor()
    service = reactor.call(lambda: zc.node_service(1, [member], tmp_path / "data", kv.APPLICATION, reactor=reactor))
    reactor.call(service.startService)
    try:
        reactor.call(lambda: service.node.wait.ready(timeout=60))
        for headers, text in (({}, "user name is empty"), ({"Authorization": "wrong"}, "invalid auth token")):
            with closing(HTTPConnection(member.client_address, timeout=60)) as connection:
                connection.request("POST", "/v3/kv/range", b'{"key": "YQ=="}', headers)
                refusal = json.load(connection.getresponse())
            assert refusal["message"] == f"etcdserver: {text}"
            assert "allow_anonymous" in refusal["detail"]
    finally:
        reactor.call(service.stopService)
