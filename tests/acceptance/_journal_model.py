"""Clients that write to a journal in sessions, and the model that the members' journals have to equal."""

from __future__ import annotations

import json
from itertools import count, pairwise
from typing import Any

from ._clients import Client
from ._harness import Harness, run_concurrently
from ._http import Request
from ._keys import JSON
from ._monitor import Violation

_WINDOW = 50
"""How far back a writer repeats its calls. A session remembers the last 64."""
_PAGE = 5000


class WrongJournal(Violation):
    """A result or a journal differs from the model."""


class JournalModel:
    """Knows the number that the journal has given to each key."""

    def __init__(self, harness: Harness) -> None:
        self._harness = harness
        self.numbers: dict[str, int] = {}
        self.repetitions = 0
        self.is_over = False
        """Set to make the writers end, each after its last call has an outcome."""

    async def write(self, writers: int = 4) -> None:
        """Write until :attr:`is_over`."""
        await run_concurrently([self._write(name) for name in range(writers)])

    async def _write(self, name: int) -> None:
        harness = self._harness
        client = Client(harness, timeout=4)
        await client.open()
        sent: list[tuple[str, Request]] = []
        while not self.is_over:
            client.sequence += 1
            key = f"{name}/{client.sequence}"
            fields = {"key": key, "alarm_ms": harness.random.choice([0, 0, 0, 700])}
            request = _call("Write", fields).with_headers(client.headers())
            self.numbers[key] = (await client.request_with_retries(request)).value["result"]

            sent = [*sent[-_WINDOW:], (key, request)]
            key, request = harness.random.choice(sent)
            again = (await client.request_with_retries(request)).value["result"]
            if again != self.numbers[key]:
                raise WrongJournal(f"{key} got the number {self.numbers[key]}, and its repetition {again}")
            self.repetitions += 1
            await harness.sleep(0.01)

    async def progress(self, more: int) -> None:
        """Wait for further acknowledged writes."""
        wanted = len(self.numbers) + more
        await self._harness.until(lambda: len(self.numbers) >= wanted, f"{wanted} acknowledged writes")

    async def check(self, node_id: int) -> list[Any]:
        """Compare a member's journal with the model, and return its rows. The writers may be running."""
        acknowledged = dict(self.numbers)
        rows = await self._rows(node_id)

        found: dict[str, int] = {}
        for number, (key, _, _) in enumerate(rows, 1):
            if key != "alarm" and found.setdefault(key, number) != number:
                raise WrongJournal(f"node {node_id} has {key} twice, as the rows {found[key]} and {number}")
        for key, number in acknowledged.items():
            if found.get(key) != number:
                raise WrongJournal(f"{key} got the number {number}, but has {found.get(key)} at node {node_id}")
        for earlier, later in pairwise(rows):
            if earlier[1] >= later[1] or earlier[2] > later[2]:
                raise WrongJournal(f"at node {node_id}, the row {later} follows {earlier}")
        return rows

    async def check_all(self) -> int:
        """After the last write, check that each member has exactly the model's rows; return the number of alarms."""
        await self._harness.sleep(1)
        while True:  # the last alarm may come between two of the reads
            journals = [await self.check(node_id) for node_id in self._harness.running]
            if await self.check(self._harness.running[0]) == journals[0]:
                break

        if any(each != journals[0] for each in journals):
            raise WrongJournal(f"the members have different journals, of {[len(each) for each in journals]} rows")
        keys = [key for key, _, _ in journals[0]]
        if set(keys) != {*self.numbers, "alarm"}:
            raise WrongJournal(f"the journal differs from the model in {set(keys) ^ {*self.numbers, 'alarm'}}")
        return keys.count("alarm")

    async def _rows(self, node_id: int) -> list[Any]:
        reader = Client(self._harness)
        rows: list[Any] = []
        for first in count(1, _PAGE):
            request = _call("Rows", {"first": first, "limit": _PAGE})
            page = (await reader.request_with_retries(request, [node_id])).value["result"]
            rows += page
            if len(page) < _PAGE:
                break
        return rows


def _call(name: str, fields: dict[str, Any]) -> Request:
    return Request("POST", f"/v1/calls/{name}", json.dumps(fields).encode(), JSON)
