"""Hostile input at the routes of a running store, which must go on leading and serving."""

from __future__ import annotations

import pytest

from tests.kits.cases import abuse
from tests.kits.cases.abuse import request


@pytest.mark.slow
class AbuseTests(abuse.AbuseCases):
    application = "kv"
    keys_path = "/v1/kv"

    def test_transactions_with_too_many_values_are_refused(self) -> None:
        """Decoding several JSON bodies with about a million values each would exhaust the node's memory."""
        txn = b'{"compare":[' + b"{}," * 600_000 + b"{}]}"
        connections = [self.connect("client") for _ in range(3)]
        for connection in connections:
            self.addCleanup(connection.close)
            connection.sendall(request("POST", "/v3/kv/txn", {"X-ZLayer-Errors": "native"}, txn))
        self.assertEqual([connection.recv(12) for connection in connections], [b"HTTP/1.1 413"] * 3)

    def test_node_survives_reads_with_one_corrupted_byte(self) -> None:
        """A corrupted request must not change the node's state or log a traceback, as ``tearDown`` checks (A-37)."""
        for path in (b"/v1/kv?prefix=a&limit=5&stale=yes", b"/v1/kv/a?revision=1"):
            self.send_corrupted("client", b"GET %b HTTP/1.1\r\nHost: localhost\r\n\r\n" % path)
