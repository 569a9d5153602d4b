"""A few seeds, and the long floods that seeds rarely draw. ``make promises`` runs any range of seeds."""

from __future__ import annotations

import pytest

from ._cluster import Setup
from ._plan import Episode, Plan, Step, draw, reduce, report, run
from ._traffic import Bursts, Flood, Orders, SlowCalls


def assert_promises_are_kept(plan: Plan) -> None:
    if violations := run(plan).violations:
        kind = violations[0].kind
        pytest.fail("\n".join(report(reduce(plan, kind), kind)), pytrace=False)


@pytest.mark.parametrize("seed", [26, 28, 36])  # quick ones
def test_application_gets_what_is_promised(seed: int) -> None:
    assert_promises_are_kept(draw(seed))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("route", "method", "is_database", "load", "timeout"),
    [  # every pair of a route, a method and a load
        ("leader", "deposit", False, 1.5, 10),
        ("leader", "balance", False, 10, 2),
        ("leader", "deposit", True, 2.5, 2),
        ("follower", "deposit", False, 1.5, 10),
        ("follower", "deposit", False, 10, 2),
        ("follower", "balance", True, 2.5, 2),
        ("client", "balance", False, 1.5, 10),
        ("client", "deposit", False, 10, 2),
        ("client", "balance", True, 2.5, 2),
    ],
)
def test_calls_go_on_in_a_long_flood(route: str, method: str, is_database: bool, load: float, timeout: float) -> None:
    flood = Flood(route, method, load, 0.1, timeout, duration=70 if load < 2 else 38)
    assert_promises_are_kept(Plan(Setup(is_database), [Episode([Step(0, flood)])]))


@pytest.mark.slow
def test_plan_has_the_same_history_in_each_run() -> None:
    one, other = (run(draw(28)) for _ in range(2))
    assert list(map(str, one.calls)) == list(map(str, other.calls))


@pytest.mark.slow
def test_report_has_only_the_activity_that_breaks_the_promise() -> None:
    too_slow = Step(1, SlowCalls("leader", "deposit", 1, 6))  # longer than method_timeout, so that it fails
    others = [Step(0, Bursts("client", "balance", 3, 1, 0.001, 10)), Step(0, Orders("timer", 1, 1, 1))]
    plan = Plan(Setup(), [Episode([*others, too_slow])])
    kind = "the status shows calls_fail after a quiet minute"
    lines = list(report(reduce(plan, kind), kind))
    assert lines[0].startswith("Promise 8 is broken")
    assert [each for each in lines if "at +" in each] == [f"    at +1 s: {too_slow.activity}"]
