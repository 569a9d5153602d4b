"""Calls carry the value of an enum's member. Timers and older clients keep such calls across a deploy."""

from dataclasses import dataclass
from enum import Enum
from typing import Any

import pytest

from zlayer_consensus.contrib import replicated
from zlayer_consensus.errors import MemberUnfit
from zlayer_consensus.testing import Cluster


def release(actions: str, outcomes: str = "DONE") -> Any:
    """Return a class whose two enums are in no field. Their members are numbered, as with ``auto()``."""
    action: Any = Enum("Action", actions)  # type: ignore[misc]
    outcome: Any = Enum("Outcome", outcomes)  # type: ignore[misc]

    @dataclass
    class Accounts(replicated.Replicated):
        ACTION = action
        done: str = ""

        @replicated.command
        def later(self, what: action) -> outcome:
            self.timers.set(Accounts._run(what), after=60)
            return outcome["DONE"]

        @replicated.command
        def _run(self, what: action) -> None:
            self.done = what.name

        @replicated.query
        def last(self) -> str:
            return self.done

    return Accounts


OLD = release("REMIND SUSPEND")


@pytest.mark.parametrize(
    ("new", "reason"),
    [
        (release("REMIND DELETE SUSPEND"), "call._run.what has another value for SUSPEND"),
        (release("REMIND SUSPEND", "REFUSED DONE"), "the result of later has another value for DONE"),
    ],
)
def test_release_that_gives_a_member_another_value_is_unfit(new: Any, reason: str) -> None:
    with Cluster(OLD) as cluster:
        cluster.propose(OLD.later(OLD.ACTION.SUSPEND))
        with pytest.raises(MemberUnfit, match=reason):
            cluster.restart(1, new)
        cluster.advance(70)
        assert cluster.at(2).query(OLD.last()) == "SUSPEND"


def test_release_that_adds_a_member_at_the_end_takes_over() -> None:
    new = release("REMIND SUSPEND DELETE", "DONE REFUSED")
    with Cluster(OLD) as cluster:
        cluster.propose(OLD.later(OLD.ACTION.SUSPEND))
        for node_id in (1, 2, 3):
            cluster.restart(node_id, new)
        cluster.advance(70)
        assert cluster.query(new.last()) == "SUSPEND"
