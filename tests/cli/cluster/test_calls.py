"""``zconsensus propose`` and ``query``, against a real node."""

from __future__ import annotations

import json
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from typing import Any

import zlayer_consensus as zc
from tests.kits.cli import CliTestCase
from tests.kits.served_node import served


@dataclass(frozen=True)
class Pay:
    amount: Decimal
    days: tuple[date, ...] = ()
    receipt: bytes = b""


@dataclass(frozen=True)
class Payment(zc.Query[Pay]):
    position: int


def pay(payments: list[Pay], command: Pay) -> int:
    if command.amount < 0:
        raise zc.DomainError("negative", "the amount is negative")
    payments.append(command)
    return len(payments)


PAYMENTS: Any = zc.Application(
    [],
    pay,
    state_type=list[Pay],
    types=zc.declare_raft_types(Pay, int, client_commands=Pay, client_queries=Payment),
    query=lambda payments, query: payments[query.position],
)


class CallTests(CliTestCase):
    def test_json_arguments_are_converted_to_the_applications_declared_types(self) -> None:
        options = {"env": {"ZCONSENSUS_ENDPOINTS": self.enterContext(served(PAYMENTS))}}
        fields = {"amount": {"$Decimal": "9.90"}, "days": {"$tuple": [{"$date": "2030-01-02"}]}}
        command = json.dumps({"Pay": {**fields, "receipt": {"$bytes": "ff"}}})
        self.assertEqual(self.run_program("propose", "-", input=command, exit_code=0, **options).stdout, "1\n")
        found = self.run_program("query", '{"Payment": {"position": 0}}', "--json", exit_code=0, **options)
        expected = {"Pay": {"amount": "9.90", "days": ["2030-01-02"], "receipt": {"hex": "ff"}}}
        self.assertEqual(json.loads(found.stdout), {"kind": "result", "result": expected})
        for name, call, exit_code, text in (
            ("propose", '{"Pay": {"amount": {"$Decimal": "-1"}}}', 19, "the amount is negative"),
            ("propose", '{"Pay": {"amount": 1}}', 2, "command.amount: expected Decimal, got int"),
            ("query", '{"Payment": {"position": 1}}', 14, "IndexError"),
            ("query", '{"Total": {}}', 2, "expected Payment, got 'Total'"),
        ):
            self.assertIn(text, self.run_program(name, call, exit_code=exit_code, **options).stderr)
        self.flushLoggedErrors(IndexError)

    def test_invalid_argument_is_a_usage_error(self) -> None:
        for name, call, text in (
            ("propose", "{", "not valid JSON"),
            ("propose", '{"$Decimal": "much"}', "$Decimal cannot be made from 'much'"),
            ("query", "[]", "the name of its class"),
            ("query", '{"Payment": {"a b": 1}}', "the name of its class"),
        ):
            self.assertIn(text, self.run_program(name, call, exit_code=2).stderr)
