"""Tests that expensive reads do not disturb the cluster."""

from __future__ import annotations

from typing import Any

from twisted.internet.task import Clock

from tests.kits.applications.keys import KEYS, Get, Keys, Scan, query
from tests.kits.cases import overload
from zlayer_consensus import Application


class OverloadTests(overload.OverloadCases):
    keys = b"/v1/keys"

    def slow_application(self, clock: Clock) -> Application:
        def slow_query(state: Keys, asked: Get | Scan) -> Any:
            clock.rightNow += 0.011
            return query(state, asked)

        return KEYS.replace(query=slow_query)
