"""The log tool shows the entries of a class without having the class."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from tests.kits.cli import MEMBERSHIP, config, log_in, write
from zlayer_consensus._encoding import cbor
from zlayer_consensus.cli import program
from zlayer_consensus.contrib.replicated._entry import Evaluated, EvaluatedKind
from zlayer_consensus.node._execution._replies import kept_result
from zlayer_consensus.raft import Entry, EntryKind, Membership

from ._releases import Jobs, Seats, write_data


def run(*arguments: object, exit_code: int = 0) -> str:
    found = CliRunner().invoke(program, ["log", *map(str, arguments)])
    assert found.exit_code == exit_code, found.output
    return found.stdout


def commands(directory: Path, *options: str) -> list[Any]:
    lines = map(json.loads, run("dump", directory, "--type=command", "--json", *options).splitlines())
    entries = [each for each in lines if each["kind"] == "entry"]
    # The verdict on a probation comes after some time, so the log may or may not have that entry.
    return [each for each in entries if each.get("evaluated") != "verdict"]


def write_log(directory: Path, *payloads: bytes, node_id: int = 1) -> Path:
    schema = cbor.dumps({"name": "Seats", "evaluated": "fields"})
    membership = Membership.initial(MEMBERSHIP.members.values(), MEMBERSHIP.levels, schema)
    entries = [Entry.make(index, 1, EntryKind.COMMAND, each) for index, each in enumerate(payloads, 2)]
    with log_in(directory, node_id) as log:
        write(log, config(1, membership), *entries)
    return directory


def evaluated(kind: EvaluatedKind, result: object) -> bytes:
    outcome = b"" if kind == EvaluatedKind.REPETITION else kept_result(cbor.dumps(result))
    return Evaluated(kind, 0, cbor.dumps({"expire": {"seat": "A1"}}), outcome).encode()


@pytest.fixture(scope="module")
def seats(tmp_path_factory: pytest.TempPathFactory) -> Path:
    calls = [Seats.hold("A1", "Anna"), Seats.hold("A1", "Bert"), Seats.divide()]
    return write_data(tmp_path_factory.mktemp("seats") / "data", (Seats, calls))


@pytest.mark.slow
def test_calls_are_shown_with_their_results_refusals_and_failures(seats: Path) -> None:
    release, held, refused, failed = commands(seats, "--payload=decoded")
    assert (release["evaluated"], release["migrations"]) == ("last_part", [])
    assert (held["payload"], held["result"]) == ({"name": "hold", "arguments": {"seat": "A1", "customer": "Anna"}}, 1)
    assert (refused["refusal"]["reason"], failed["failure"]["exception"]) == ("Taken", "ZeroDivisionError")
    assert "hold(customer='Anna', seat='A1') -> 1\n" in run("dump", seats, "--payload=decoded")


def test_data_is_masked_by_default(seats: Path) -> None:
    for options in ((), ("--json",)):
        text = run("dump", seats, *options)
        assert [each for each in ("Anna", "A1", "ZeroDivision") if each in text] == []
    assert [each["evaluated"] for each in commands(seats)] == ["last_part", "call", "call", "call"]
    run("dump", seats, "--changes", "--payload=masked", exit_code=2)


def test_changes_of_fields_and_timers_are_shown_on_request(seats: Path) -> None:
    _, held, refused, _ = commands(seats, "--changes")
    assert held["changes"] == ["holds['A1'] = {'customer': 'Anna'}", "set a timer of _expire, due in 3600 s"]
    assert refused["changes"] == []


@pytest.mark.slow
def test_changes_of_a_database_are_shown_as_statements(tmp_path: Path) -> None:
    text = run("dump", write_data(tmp_path / "data", (Jobs, [Jobs.add("wash")])), "--changes")
    for part in ("MIGRATION jobs", "CREATE TABLE jobs", "INSERT INTO jobs (body) VALUES (?); -- with ['wash']"):
        assert part in text


def test_timers_repetitions_and_undecodable_payloads_are_marked(tmp_path: Path) -> None:
    write_log(tmp_path, evaluated(EvaluatedKind.TIMER, None), evaluated(EvaluatedKind.REPETITION, None), b"secret")
    text = run("dump", tmp_path, "--payload=decoded")
    for part in ("TIMER expire(seat='A1') -> None\n", "REPETITION expire(seat='A1')\n", "(cannot be decoded)"):
        assert part in text
    assert b"secret".hex() not in run("dump", tmp_path)


def test_diff_shows_both_outcomes(tmp_path: Path) -> None:
    logs = [write_log(tmp_path / str(each), evaluated(EvaluatedKind.CALL, each), node_id=each) for each in (1, 2)]
    text = run("diff", *logs, "--payload=decoded", exit_code=7)
    assert ("expire(seat='A1') -> 1" in text, "expire(seat='A1') -> 2" in text) == (True, True)
