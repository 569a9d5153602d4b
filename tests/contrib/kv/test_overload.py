"""Tests that expensive reads of ranges do not disturb the cluster."""

from __future__ import annotations

from typing import Any

from twisted.internet.task import Clock

from tests.kits.cases import overload
from zlayer_consensus import Application
from zlayer_consensus.contrib.kv import APPLICATION, KeyValueMachine


class OverloadTests(overload.OverloadCases):
    keys = b"/v1/kv"

    def slow_application(self, clock: Clock) -> Application:
        class SlowMachine(KeyValueMachine):
            """Each range read takes 11 ms, like a read of a past revision."""

            def range(self, *arguments: Any, **options: Any) -> Any:
                clock.rightNow += 0.011
                return super().range(*arguments, **options)

        return Application(SlowMachine, name=APPLICATION.name, types=APPLICATION.types, setup=APPLICATION.setup)
