"""If a constructor refuses what it has accepted before, the node says so."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from zlayer_consensus import ConversionError, FunctionStateMachine, declare_raft_types
from zlayer_consensus.daemon._process._failure import explain
from zlayer_consensus.errors import ExitCode

CLOCK = {"now": 0}
EXPECTED = "the constructor of Hold raised ValueError: 10 is in the past"


@dataclass(frozen=True)
class Hold:
    until: int

    def __post_init__(self) -> None:
        if self.until < CLOCK["now"]:
            raise ValueError(f"{self.until} is in the past")


class ConstructorTests(SynchronousTestCase):
    def pass_time(self) -> None:
        self.addCleanup(CLOCK.update, now=0)
        CLOCK["now"] = 11

    def test_error_for_a_command_names_the_constructor_and_its_exception(self) -> None:
        types = declare_raft_types(Hold)
        payload = types.encode_request(Hold(10))
        self.pass_time()
        with self.assertRaisesRegex(ConversionError, EXPECTED):
            types.decode_request(payload)

    def test_error_for_a_saved_state_names_the_constructor_and_does_not_blame_the_type(self) -> None:
        machine: Any = FunctionStateMachine([Hold(10)], list.append, state_type=list[Hold])
        saved = b"".join(machine.snapshot())
        self.pass_time()
        with self.assertRaises(ConversionError) as caught:
            machine.start_from(saved)

        code, text = explain(caught.exception)
        self.assertEqual(code, ExitCode.APPLICATION_FAILED)
        self.assertIn(f"state[0]: {EXPECTED}", text)
        self.assertIn("a constructor runs at every decoding", text)
        self.assertNotIn("another type", text)
