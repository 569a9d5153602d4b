"""The groups that the applications add to ``zconsensus``."""

from __future__ import annotations

import re

import pytest
from click.testing import CliRunner

from zlayer_consensus.cli import program


def listed(*arguments: str) -> list[str]:
    return re.findall(r"(?m)^  (\w+)  ", CliRunner().invoke(program, [*arguments, "--help"]).output)


def test_help_ends_with_the_two_groups() -> None:
    assert listed()[-3:] == ["log", "kv", "replicated"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("group", "commands"),
    [("kv", "del get history lease lock put range txn watch"), ("replicated", "export fields sql timers")],
)
def test_commands_exist_only_in_their_group(group: str, commands: str) -> None:
    assert listed(group) == commands.split()
    for command in commands.split():
        assert CliRunner().invoke(program, [group, command, "--help"]).exit_code == 0
        assert CliRunner().invoke(program, [command, "--help"]).exit_code == 2
