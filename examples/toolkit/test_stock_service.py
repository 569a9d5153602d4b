"""A test with real files and sockets, for pytest-twisted. Run it with: python -m pytest test_stock_service.py"""

import socket

import pytest_twisted
from stock import Add, application
from twisted.internet import reactor

import zlayer_consensus as zc


@pytest_twisted.ensureDeferred
async def test_stock_survives_a_restart(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as free:
        members = {1: f"127.0.0.1:{free.getsockname()[1]}"}
    for expected in (3, 6):
        service = zc.node_service(1, members, tmp_path, application, reactor=reactor)
        service.startService()
        try:
            await service.node.wait.ready(timeout=30)
            assert await service.node.propose(Add("apple", 3)) == expected
        finally:
            await service.stopService()
