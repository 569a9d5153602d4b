"""A class that is defined in a ``.tac`` file."""

from __future__ import annotations

from typing import Any

import pytest
from treq.client import HTTPClient
from twisted.internet import reactor as _reactor
from twisted.internet.task import deferLater
from twisted.web.client import Agent

from tests.kits.real_nodes.tac import TacTestCase
from tests.kits.system import wait_for

reactor: Any = _reactor

CLASS_IN_TAC = """
from dataclasses import dataclass

from zlayer_consensus.contrib import replicated


@dataclass
class Counter(replicated.Replicated):
    count: int = 0

    @replicated.command
    def add(self, step: int) -> int:
        self.count += {step}
        return self.count


async def deliver(node):
    print("apples in stock:", await node.propose(Counter.add(1)))


shop = zc.Application(Counter, main=deliver)
"""
"""Takes the place of the application in ``shop.tac``."""


class TacTests(TacTestCase):
    @pytest.mark.slow
    async def test_mistake_in_a_method_of_the_file_fails_its_probation(self) -> None:
        processes = [self.start(number, CLASS_IN_TAC.format(step="step")) for number in (1, 2, 3)]
        while "apples in stock: 3" not in "".join(map(self.log, (1, 2, 3))):
            await deferLater(reactor, 0.05)
        processes[1].terminate()
        processes[1].wait(60)
        self.start(2, CLASS_IN_TAC.format(step="stepp if step > 1 else step"))  # the call of its main has to work
        url = f"http://127.0.0.1:{self.operators[0]}/v1/calls/add"

        async def add() -> int:
            response: Any = await HTTPClient(Agent(reactor)).post(url, json={"step": 2})
            await response.content()
            return int(response.code)

        for status in (500, 200):
            while await add() != status:
                await deferLater(reactor, 0.05)
        wait_for("the mistake in the log", lambda: "NameError" in self.log(2))
