"""``zconsensus check``, and the same check in ``restore`` and ``twistd zconsensus --check``."""

from __future__ import annotations

import json
import subprocess
import tomllib
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner, Result

from tests.contrib.replicated.cli import _releases as releases
from tests.kits.cli import fingerprint
from tests.kits.system import TWISTD, child_environment
from zlayer_consensus.cli import program

from ._releases import Jobs, Seats, name_of, write_data


def run(*arguments: object) -> Result:
    return CliRunner().invoke(program, [*map(str, arguments)])


def backup_of(directory: Path) -> Path:
    backup = directory.with_suffix(".backup")
    assert run("backup", backup, "--directory", directory).exit_code == 0
    return backup


def check(kind: type, backup: Path) -> tuple[int, Any]:
    found = run("check", name_of(kind), backup, "--json")
    return found.exit_code, json.loads(found.stdout)


@pytest.fixture(scope="module")
def seats(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A backup with one item in its snapshot, and one in its entries."""
    runs = (Seats, [Seats.hold("A1", "Anna")]), (Seats, [Seats.hold("A2", "bert")])
    return backup_of(write_data(tmp_path_factory.mktemp("seats") / "data", *runs))


@pytest.fixture(scope="module")
def jobs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A backup without a snapshot, and with two equal rows."""
    return backup_of(write_data(tmp_path_factory.mktemp("jobs") / "data", (Jobs, [Jobs.add("same")] * 2)))


@pytest.mark.slow
def test_release_that_wrote_the_data_passes_with_nothing_to_report(seats: Path, jobs: Path) -> None:
    for kind, backup in ((Seats, seats), (Jobs, jobs)):
        found = run("check", name_of(kind), backup)
        assert (found.exit_code, found.output) == (0, f"{kind.__name__} can use the data in {backup}\n")


def test_changed_calls_and_migrations_are_listed_and_timers_without_a_method_are_a_warning(seats: Path) -> None:
    code, found = check(releases.Renamed, seats)
    assert (code, found["error"], found["migrations"]) == (1, "", ["buyer"])
    assert found["non_additive"] == ["buyer"]
    assert found["calls"] == [
        "_expire was removed",
        "divide was removed",
        "hold.minutes is new",
        "hold() has changed its type from int to bool",
    ]
    assert [each.partition(",")[0] for each in found["timers"]] == ["2 timers of _expire cannot be decoded"]


def test_new_index_passes_unless_it_names_an_unknown_attribute(seats: Path) -> None:
    code, found = check(releases.Indexed, seats)
    assert (code, found["error"], found["calls"]) == (0, "", [])
    wrong = run("check", name_of(releases.WronglyIndexed), seats)
    assert wrong.exit_code and "the items have no attribute 'buyer'" in wrong.output


def test_migration_whose_data_the_former_release_could_not_use_is_a_warning(seats: Path, jobs: Path) -> None:
    assert "customer was removed" in check(releases.Renamed, seats)[1]["rollback"][0]
    found = run("check", name_of(releases.RenamedJobs), jobs)
    assert (found.exit_code, "migrated data: jobs.body was removed" in found.stdout) == (1, True)
    assert [check(each, seats)[1]["rollback"] for each in (releases.Padded, releases.WithoutFields)] == [[], []]


def test_field_that_is_dropped_without_a_migration_is_listed(seats: Path) -> None:
    assert "unused    holds stays in the data" in run("check", name_of(releases.WithoutFields), seats).stdout


@pytest.mark.parametrize(
    ("kind", "parts"),
    [
        (releases.Parsing, ["warning   validators refuse 1 item of holds", "holds['A2']", "bert is not capitalized"]),
        (releases.Short, ["warning   validators refuse 2 items of holds", "holds['A1']", "at most 3 characters"]),
    ],
)
def test_items_that_a_new_validator_refuses_are_counted_in_a_warning(seats: Path, kind: type, parts: list[str]) -> None:
    found = run("check", name_of(kind), seats)
    assert (found.exit_code, [each for each in parts if each not in found.stdout]) == (1, []), found.output


def test_sql_migration_runs_on_a_copy_and_its_duration_is_shown(jobs: Path) -> None:
    before = fingerprint(jobs.parent)
    found = run("check", name_of(releases.Prioritized), jobs)
    assert (found.exit_code, fingerprint(jobs.parent)) == (0, before)
    assert "priority: writes would wait for about" in found.stdout


@pytest.mark.parametrize(
    ("kind", "reasons"),
    [
        (releases.RenamedWithoutMigration, ["need a migration", "customer was removed"]),
        (releases.Stricter, ["holds", "A2", "bert is not capitalized"]),
        (releases.UniqueJobs, ["CREATE UNIQUE INDEX", "UNIQUE constraint failed"]),
        (releases.EditedJobs, ["migration jobs was edited"]),
    ],
)
def test_class_that_cannot_use_the_data_fails_the_check_and_the_restore_with_the_reason(
    kind: type, reasons: list[str], seats: Path, jobs: Path, tmp_path: Path
) -> None:
    backup = jobs if "Jobs" in kind.__name__ else seats
    restoring = ("restore", backup, "--out", tmp_path / "new", "--node", "node-1", "--yes", "--application")
    for found in (run("check", name_of(kind), backup), run(*restoring, name_of(kind))):
        assert (found.exit_code, [each for each in reasons if each not in found.stderr]) == (9, []), found.output
    assert not list(tmp_path.iterdir())


def test_backup_of_another_application_is_refused(seats: Path) -> None:
    found = run("check", name_of(Jobs), seats)
    assert (found.exit_code, "the data belongs to Seats" in found.stderr) == (2, True)


def test_only_the_restore_tries_on_new_cluster(seats: Path, tmp_path: Path) -> None:
    name = name_of(releases.FailsInNewCluster)
    assert run("check", name, seats).exit_code == 0
    found = run("restore", seats, "--out", tmp_path, "--node", "node-1", "--yes", "--application", name)
    assert (found.exit_code, "KeyError" in found.stderr) == (9, True)


@pytest.mark.slow
def test_migration_in_several_entries_counts_as_having_run(tmp_path: Path) -> None:
    runs = (Seats, [Seats.hold("A1", "Anna")]), (releases.Padded, [Seats.hold("A2", "Bert")])
    directory = write_data(tmp_path / "data", *runs)
    assert "MIGRATION pad, part 2" in run("log", "dump", directory).stdout
    code, found = check(releases.Padded, backup_of(directory))
    assert (code, found["migrations"]) == (0, [])
    assert "B0" in run("check", name_of(releases.Stricter), directory.with_suffix(".backup")).stderr
    assert "holds['B29'] = " in run("log", "dump", directory, "--changes").stdout


@pytest.mark.slow
def test_restore_needs_the_class_and_configures_it_and_twistd_checks_the_restored_data(
    jobs: Path, tmp_path: Path
) -> None:
    restoring = ("restore", jobs, "--out", tmp_path, "--node", "node-1", "--yes")
    assert (run(*restoring).exit_code, list(tmp_path.iterdir())) == (2, [])
    assert run(*restoring, "--application", name_of(Jobs)).exit_code == 0
    config = tmp_path / "node-1" / "node.toml"
    assert tomllib.loads(config.read_text())["node"]["application"] == name_of(Jobs)
    for kind, code, text in (
        (releases.Prioritized, 0, "pending migrations: priority"),
        (releases.UniqueJobs, 9, "UNIQUE constraint failed"),
    ):
        environment = child_environment() | {"ZCONSENSUS_NODE__APPLICATION": name_of(kind)}
        command = [*TWISTD, "zconsensus", "--config", str(config), "--check"]
        found = subprocess.run(command, env=environment, capture_output=True, text=True, check=False, timeout=60)
        assert (found.returncode, text in found.stdout + found.stderr) == (code, True), found
