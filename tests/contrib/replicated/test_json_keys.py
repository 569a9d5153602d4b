"""Keys of a class that are equal in JSON are refused or reported, and never merged."""

from __future__ import annotations

import json
from dataclasses import dataclass, field
from typing import Any

import zlayer_consensus as zc
from tests.kits.real_nodes.served_node import served
from tests.kits.web.json_posts import post
from zlayer_consensus import blocking
from zlayer_consensus.contrib import replicated
from zlayer_consensus.errors import ResultUnavailable
from zlayer_consensus.testing import Cluster

MIXED: dict[Any, str] = {1: "number", "1": "text"}

COLLISION = "two keys would both be '1'"


@dataclass
class Mixed(replicated.Replicated):
    rows: list[dict[Any, str]] = field(default_factory=lambda: [MIXED, {1: "number"}])

    @replicated.query
    def first(self) -> dict[Any, str]:
        return self.rows[0]

    @replicated.command
    def pop(self) -> dict[Any, str]:
        return self.rows.pop(0)

    @replicated.query
    def refuse(self) -> None:
        raise zc.DomainError("mixed", "look", {"row": MIXED})


def test_keys_that_are_equal_in_json_are_refused_in_a_result_and_reported_in_a_refusal() -> None:
    with served(zc.Application(Mixed)) as address:
        with blocking.ApplicationClient(Mixed, [address], timeout=60) as client:
            assert client.query(Mixed.first()) == MIXED

        _, error = post(address, "calls/first", {})
        assert COLLISION in error["message"]

        _, error = post(address, "calls/pop", {})
        assert error["code"] == ResultUnavailable.code
        assert COLLISION in error["message"]

        status, error = post(address, "calls/refuse", {})
        assert (status, error["code"], error["attributes"]) == (409, "mixed", {})
        assert COLLISION in error["message"]


def test_page_of_a_field_says_which_item_json_cannot_show() -> None:
    with Cluster(Mixed, size=1) as cluster:
        cluster.query(Mixed.first())
        machine: Any = cluster.node(1).machine
        first, second = json.loads(machine.pages().page("rows", 0, 2).as_json())["items"]
        assert COLLISION in first["value"]
        assert second["value"] == {"1": "number"}
