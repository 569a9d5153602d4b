"""What the tests of all workloads share."""

from __future__ import annotations

import pytest

from ._plan import Plan, reduce, report, run


def assert_promises_are_kept(plan: Plan) -> None:
    if violations := run(plan).violations:
        kind = violations[0].kind
        pytest.fail("\n".join(report(reduce(plan, kind), kind)), pytrace=False)


def kinds_of_violations(plan: Plan) -> set[str]:
    return {each.kind for each in run(plan).violations}
