"""What the project wants to reach, and whether the results do."""

from __future__ import annotations

import operator
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from ._measure import OURS, Row

__all__ = ["judge"]

_HOLDS: Final = {"at least": operator.ge, "above": operator.gt, "at most": operator.le}
_REQUESTS: Final = {
    ("get", "leader"): (("at least", 1.0), ("at least", 2.0)),
    ("put", "leader"): (("at least", 0.7), ("above", 1.0)),
    ("get", "follower"): (("above", 1.0), ("above", 1.0)),
    ("put", "follower"): (("above", 1.0), ("above", 1.0)),
}
"""Multiples of etcd's throughput with values of 100 bytes: with one connection, and with 16 or more."""
_PROPOSALS: Final = {1: 40, 64: 15, 1000: 4}
"""Multiples of PySyncObj's throughput, by the number of outstanding commands."""


def judge(results: Mapping[str, Sequence[Row]]) -> Iterator[Row]:
    """Yield a row for each goal that the results say something about.

    :param results: the rows of each part of the benchmark that has run.
    """
    for row, times in _beside(results.get("requests", ()), "etcd", "kind", "at", "size", "connections"):
        goals, count = _REQUESTS.get((row["kind"], row["at"])), row["connections"]
        if goals and row["size"] == 100 and (count == 1 or count >= 16):
            figure = f"{row['kind']}, {row['at']}, {count} connection{'s' * (count > 1)}"
            yield _verdict(figure, times, *goals[count > 1], "× etcd")
    for row, times in _beside(results.get("proposals", ()), "PySyncObj", "outstanding"):
        if goal := _PROPOSALS.get(row["outstanding"]):
            yield _verdict(f"propose, {row['outstanding']} outstanding", times, "at least", goal, "× PySyncObj")
    if rows := results.get("types"):
        raw, declared = rows
        times = declared["leader_us"] / raw["leader_us"]
        yield _verdict("command of dataclasses, leader's processor time", times, "at most", 2, "× bytes")
        if declared["objects"] == 10**5:
            yield _verdict("100,000 objects, snapshot", declared["snapshot_s"], "at most", 0.5, "s")
    for row in results.get("keys", ()):
        if row["keys"] == 10**6:
            yield _verdict("a million keys, longest stall of the loop", row["stall_ms"], "at most", 50, "ms")
    for row in results.get("entries", ()):
        if row["entries"] == 10**6:
            yield _verdict("a million entries, start", row["start_s"], "at most", 2, "s")
        if row["entries"] == 10**7:
            yield _verdict("ten million entries, memory", row["memory_mb"], "at most", 150, "MB")
    for row in results.get("idle", ()):
        if row["cluster"] == OURS:
            share = max(row["leader_percent"], row["follower_percent"])
            yield _verdict("idle node without TLS, processor", share, "at most", 1, "% of a core")
            yield _verdict("idle node without TLS, memory", row["memory_mb"], "at most", 60, "MB")
    for row in results.get("kills", ()):
        figure = f"outage after {row['kills']} {row['nodes']} leader kills, p99"
        yield _verdict(figure, row["p99_s"], "at most", 3.2, "s")


def _beside(rows: Sequence[Row], peer: str, *case: str) -> Iterator[tuple[Row, float]]:
    """Yield our rows, each with its throughput as a multiple of the peer's in the same case."""
    key = operator.itemgetter(*case)
    theirs = {key(row): row["per_second"] for row in rows if row["cluster"] == peer}
    for row in rows:
        if row["cluster"] == OURS and theirs.get(key(row)):
            yield row, row["per_second"] / theirs[key(row)]


def _verdict(figure: str, found: float, rule: str, goal: float, unit: str) -> Row:
    reached = "yes" if _HOLDS[rule](found, goal) else "no"
    return {"figure": figure, "goal": f"{rule} {goal:g} {unit}", "measured": f"{found:.2f} {unit}", "reached": reached}
