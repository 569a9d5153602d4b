"""What is observed of a class, beside what is observed of any application."""

from __future__ import annotations

import attrs

from tests.promises._bank import Release
from tests.promises._history import History, Period


@attrs.define
class Probation:
    """From when a release was first seen to lead until it was last seen on probation, and why it has failed."""

    period: Period
    failure: str = ""
    failed_method: str = ""


@attrs.define
class ClassHistory(History):
    """A history with the probation of each release."""

    probations: dict[Release, Probation] = attrs.Factory(dict)

    def has_failed(self, release: Release) -> bool:
        return release in self.probations and bool(self.probations[release].failure)
