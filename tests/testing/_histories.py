"""Helpers that modify generated histories, for the tests of the linearizability checker."""

from __future__ import annotations

from zlayer_consensus.testing.linearizability import Operation

INFINITY = float("inf")


def without_index(operations: list[Operation]) -> list[Operation]:
    for each in operations:
        each.index = None
    return operations
