"""The store as an application."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from ...node import Application
from ._commands import APPLICATION_NAME
from ._state._machine import TYPES, KeyValueMachine

if TYPE_CHECKING:
    from ...daemon import Host


def _setup(host: Host) -> None:
    from ._setup import set_up  # tests and tools that need only the state machine do not load the routes

    set_up(host)


APPLICATION: Final = Application(
    KeyValueMachine, name=APPLICATION_NAME, types=TYPES, check_command=KeyValueMachine.check_quota, setup=_setup
)
"""The key-value store as an application. To add work of your own, use its method ``replace``."""
