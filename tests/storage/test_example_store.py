"""The log store of ``examples/toolkit/sqlite_log.py`` on a small disk."""

from __future__ import annotations

from typing import Any

import pytest
from twisted.internet import reactor as _reactor
from twisted.trial.unittest import TestCase

import zlayer_consensus as zc
from tests.kits.examples import example
from tests.kits.storage.real_disk import mount

reactor: Any = _reactor


class SmallDiskTests(TestCase):
    timeout = 120

    @pytest.mark.slow
    async def test_node_purges_its_log_and_takes_more_commands_than_the_disk_holds(self) -> None:
        directory = mount(self, 32 << 20)
        node: zc.ConsensusNode = zc.ConsensusNode(
            node_id=1,
            peer_address="127.0.0.1:7001",
            log_store=example("sqlite_log").SqliteLogStore(directory, 1, reactor=reactor),
            state_machine=zc.FileStateMachine(
                directory, [], lambda sizes, data: sizes.append(len(data)), reactor=reactor
            ),
            network=zc.HttpNetwork(reactor),
            clock=reactor,
        )
        self.addCleanup(node.shutdown)
        await node.start()
        await node.bootstrap()
        for _ in range(900):
            await node.propose(b"x" * 50_000)
        self.assertEqual(await node.read_state(len), 900)
