"""mypy checks that an application's declared types reach the code that calls it."""

from __future__ import annotations

from typing import assert_type

from twisted.trial.unittest import SynchronousTestCase

from tests.kits.applications.baskets import TYPES, Add, Basket, Clear, change
from zlayer_consensus import (
    Application,
    ApplyContext,
    Change,
    CommandApplied,
    ConsensusNode,
    Leadership,
    RaftTypes,
    node_service,
)
from zlayer_consensus.node import Applied
from zlayer_consensus.storage import FunctionStateMachine


async def use(node: ConsensusNode[Add | Clear, int, Basket]) -> None:
    """Checked by mypy, which also reports an ``ignore`` on a line where it finds no error."""
    assert_type(await node.propose(Add("tea")), int)
    assert_type(await node.propose_with_index(Clear()), Applied[int])
    assert_type(await node.read_state(lambda basket: basket.items), list[str])
    await node.propose("nonsense")  # type: ignore[call-overload]
    (await node.propose(Clear())).upper()  # type: ignore[attr-defined]
    await node.read_state(lambda basket: basket.state)  # type: ignore[attr-defined]


async def lead(node: ConsensusNode[Add | Clear, int, Basket], leadership: Leadership[Add | Clear, int]) -> None:
    """Checked by mypy."""

    def changed(change: Change[Add | Clear, int]) -> None:
        if isinstance(change, CommandApplied):
            assert_type(change.command, Add | Clear)

    node.on_state_change(changed)
    assert_type(await node.wait_until(lambda basket: basket.items), list[str])
    assert_type(await leadership.propose(Clear()), int)
    await leadership.propose("nonsense")  # type: ignore[call-overload]


async def use_another(node: ConsensusNode[str, int, Basket]) -> None:
    """A ``main`` for an application with other commands."""


def define() -> None:
    """Checked by mypy."""
    assert_type(TYPES, RaftTypes[Add | Clear, int])
    make = FunctionStateMachine(Basket(), change).fresh
    application = assert_type(Application(make, types=TYPES, main=use), Application[Add | Clear, int, Basket])
    Application(make, types=TYPES, while_leader=lead)
    assert_type(node_service(1, [], "data", application, reactor=None).node, ConsensusNode[Add | Clear, int, Basket])
    Application(make, types=TYPES, main=use_another)  # type: ignore[arg-type]


class MakeMachineTests(SynchronousTestCase):
    def test_each_state_machine_gets_its_own_copy_of_the_initial_state(self) -> None:
        initial = Basket(["tea"])
        application = Application(FunctionStateMachine(initial, change).fresh, types=TYPES)
        one, other = application.make_machine(), application.make_machine()
        self.assertEqual(one.apply(Add("milk"), ApplyContext(1, 0, 0)), 2)
        assert isinstance(other, FunctionStateMachine)
        self.assertEqual((other.state, initial), (Basket(["tea"]), Basket(["tea"])))
