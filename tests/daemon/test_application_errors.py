"""The daemon shows an application's exception as the node does, whatever its class does."""

from __future__ import annotations

from typing import Any

import pytest

import zlayer_consensus as zc
from zlayer_consensus._config.file import ConfigFileError
from zlayer_consensus.daemon import traceback_of
from zlayer_consensus.daemon._application import application_named
from zlayer_consensus.errors import ApplyFailed


class Unprintable(Exception):
    def __str__(self) -> str:
        raise RuntimeError("a bug in the exception")

    def __getattr__(self, name: str) -> Any:
        raise SystemExit


def raise_unprintable() -> Any:
    raise Unprintable


def raise_long() -> Any:
    raise ValueError("x" * 100_000)


UNPRINTABLE = zc.Application(raise_unprintable)
LONG = zc.Application(raise_long)


def test_refusal_of_an_application_names_an_exception_that_has_no_text() -> None:
    with pytest.raises(ConfigFileError, match="Unprintable: an error that cannot be shown"):
        application_named(f"{__name__}:UNPRINTABLE", "node.toml")


def test_refusal_of_an_application_shortens_a_long_exception() -> None:
    with pytest.raises(ConfigFileError, match="ValueError: xxx") as caught:
        application_named(f"{__name__}:LONG", "node.toml")
    assert len(str(caught.value)) < 3000


def test_traceback_of_a_replay_has_only_the_applications_frames() -> None:
    with pytest.raises(Unprintable) as caught:
        UNPRINTABLE.make_machine()
    failed = ApplyFailed(1, 1, "a command", "a problem")
    failed.__cause__ = caught.value

    shown = traceback_of(failed)
    assert "in raise_unprintable" in shown
    assert "in make_machine" not in shown
    assert shown.endswith("\n")
