"""``zconsensus propose`` and ``query``, against a real node with a state machine."""

from __future__ import annotations

import json
import os
import select
import subprocess
import sys
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from typing import Any

import pytest

import zlayer_consensus as zc
from tests.kits.applications.functions import function_application
from tests.kits.cli import CliTestCase
from tests.kits.real_nodes.served_node import served
from zlayer_consensus import blocking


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


PAYMENTS: Any = function_application(
    [],
    pay,
    state_type=list[Pay],
    types=zc.declare_raft_types(Pay, int, client_commands=Pay, client_queries=Payment),
    query=lambda payments, query: payments[query.position],
)


class CallTests(CliTestCase):
    def start_node(self) -> str:
        """Return the address of a node that leads. Its start may take longer than a command waits."""
        address = self.enterContext(served(PAYMENTS))
        with blocking.ApplicationClient(PAYMENTS, [address]) as client:
            client.wait_for_leader(timeout=60)
        return address

    def test_json_arguments_are_converted_to_the_applications_declared_types(self) -> None:
        options = {"env": {"ZCONSENSUS_ENDPOINTS": self.start_node()}}
        fields = {"amount": "9.90", "days": ["2030-01-02"], "receipt": "/w=="}
        found = self.run_program("propose", "Pay", "-", input=json.dumps(fields), exit_code=0, **options)
        self.assertEqual(found.stdout, "1\n")
        found = self.run_program("query", "Payment", '{"position": 0}', "--json", exit_code=0, **options)
        self.assertEqual(json.loads(found.stdout), {"kind": "result", "result": {"Pay": fields}})
        for arguments, exit_code, text in (
            (("propose", "Pay", '{"amount": "-1"}'), 19, "the amount is negative"),
            (("propose", "Pay", '{"amount": []}'), 2, "command.amount: expected Decimal, got list"),
            (("query", "Payment", '{"position": 1}'), 9, "IndexError"),
            (("query", "Total"), 2, "Payment(position: "),
        ):
            self.assertIn(text, self.run_program(*arguments, exit_code=exit_code, **options).stderr)
        self.flushLoggedErrors(IndexError)

    def test_standard_input_is_utf_8_with_or_without_a_byte_order_mark(self) -> None:
        options: Any = {"env": {"ZCONSENSUS_ENDPOINTS": self.start_node()}}
        text = '{\r\n  "amount": "1"\r\n}\r\n'
        for data, message in (
            (text.encode("utf-16"), "standard input is not UTF-8"),
            (b'{"amount": "1", "amount": "2"}', "twice: 'amount'"),
            (b'\xef\xbb\xbf{"amount": }', "line 1 column 12"),
        ):
            self.assertIn(message, self.run_program("propose", "Pay", "-", input=data, exit_code=2, **options).stderr)
        found = self.run_program("propose", "Pay", "-", input=text.encode("utf-8-sig"), **options)
        self.assertEqual(found.stdout, "1\n")

    @pytest.mark.slow
    def test_watch_passes_each_result_into_a_pipe_at_once(self) -> None:
        environment = {name: value for name, value in os.environ.items() if name != "PYTHONUNBUFFERED"}
        environment["ZCONSENSUS_ENDPOINTS"] = self.start_node()
        self.run_program("propose", "Pay", '{"amount": "1"}', env=environment)
        for arguments in (["query", "Payment", '{"position": 0}'], ["status"]):
            command = [sys.executable, "-m", "zlayer_consensus.cli", *arguments, "--watch"]
            with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE) as process:
                try:
                    assert process.stdout is not None
                    self.assertTrue(select.select([process.stdout], [], [], 60)[0], arguments)
                    # A buffer that has filled up would arrive, too, but with many results.
                    self.assertTrue(0 < len(os.read(process.stdout.fileno(), 1 << 16)) < 4096, arguments)
                finally:
                    process.kill()
