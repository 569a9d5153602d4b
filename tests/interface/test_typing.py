"""An application's declared types reach the code that calls it."""

from __future__ import annotations

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.applications.baskets import TYPES, Add, Basket, change
from tests.kits.type_checks import assert_types_are_right
from zlayer_consensus import (
    Application,
    ApplyContext,
)
from zlayer_consensus.storage import FunctionStateMachine


@pytest.mark.slow
def test_mypy_infers_the_types_of_right_uses_and_reports_wrong_ones() -> None:
    assert_types_are_right("tests/interface/typed_uses.py")


class MakeMachineTests(SynchronousTestCase):
    def test_each_state_machine_gets_its_own_copy_of_the_initial_state(self) -> None:
        initial = Basket(["tea"])
        application = Application(FunctionStateMachine(initial, change).fresh, types=TYPES)
        one, other = application.make_machine(), application.make_machine()
        self.assertEqual(one.apply(Add("milk"), ApplyContext(1, 0, 0)), 2)
        assert isinstance(other, FunctionStateMachine)
        self.assertEqual((other.state, initial), (Basket(["tea"]), Basket(["tea"])))
