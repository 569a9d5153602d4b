"""The list of the commands of ``zconsensus``, and the groups that plugins add to it."""

from __future__ import annotations

import re

import pytest
from click.shell_completion import ShellComplete
from click.testing import CliRunner, Result

from zlayer_consensus.cli import _program, program
from zlayer_consensus.cli._plugin import CliPlugin, CommandGroup, ListedCommand

TOOLKIT = (
    "dev token propose query check init certs bootstrap status doctor member transfer snapshot backup restore convert "
    "log"
)


class Tools(CliPlugin):
    """Has a command of the toolkit in its group, and one whose module does not exist."""

    group = CommandGroup(
        "tools",
        "Some tools.",
        [ListedCommand("certs", "cli._certs", "Make certificates."), ListedCommand("mend", "missing", "Repair.")],
    )


@pytest.fixture
def tools(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_program, "cli_plugins", lambda: [CliPlugin(), Tools()])


def run(*arguments: str) -> Result:
    return CliRunner().invoke(program, arguments, prog_name="zconsensus")


def listed(*arguments: str) -> str:
    return " ".join(re.findall(r"(?m)^  (\w+)  ", run(*arguments, "--help").output))


def completions(arguments: list[str], incomplete: str) -> list[str]:
    completion = ShellComplete(program, {}, "zconsensus", "_ZCONSENSUS_COMPLETE")
    return [each.value for each in completion.get_completions(arguments, incomplete)]


def test_help_without_plugins_lists_only_the_commands_of_the_toolkit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(_program, "cli_plugins", list)
    assert listed() == TOOLKIT
    assert "contrib" not in run("--help").output


@pytest.mark.usefixtures("tools")
def test_help_ends_with_the_commands_by_subject_and_one_hint() -> None:
    *_, application, cluster, groups, hint = run("--help").stdout.split("\n\n")
    assert re.search("(?s)application:.*\n  propose ", application)
    assert re.search("(?s)cluster:.*\n  status ", cluster)
    assert re.search("(?s)contrib.*\n  tools ", groups)
    assert "COMMAND --help" in hint


def test_dev_without_an_application_shows_the_choices() -> None:
    found = run("dev")
    assert found.exit_code == 2
    assert 'APPLICATION is missing; give "package.module:attribute"' in found.stderr


@pytest.mark.usefixtures("tools")
def test_help_lists_a_group_without_its_commands() -> None:
    assert listed() == f"{TOOLKIT} tools"


@pytest.mark.usefixtures("tools")
def test_help_of_a_group_lists_its_commands_without_importing_them() -> None:
    assert listed("tools") == "certs mend"


@pytest.mark.usefixtures("tools")
def test_command_of_a_group_is_called_by_both_names() -> None:
    assert run("tools", "certs", "--help").output.startswith("Usage: zconsensus tools certs ")


@pytest.mark.usefixtures("tools")
def test_command_without_its_group_is_refused_with_the_name_of_the_group() -> None:
    found = run("mend")
    assert found.exit_code == 2
    assert "Did you mean 'zconsensus tools mend'?" in found.stderr


@pytest.mark.usefixtures("tools")
def test_shell_completes_groups_their_commands_and_options() -> None:
    assert completions([], "t") == ["token", "tools", "transfer"]
    assert completions(["tools"], "m") == ["mend"]
    assert completions(["tools", "certs"], "--rev") == ["--revoke"]
    assert completions(["mend"], "x") == []
