"""Compares the digests that members report. It is a pure function (J-92)."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from ...network import DigestReply
from ...raft import Membership, has_quorum

_At = dict[int, dict[bytes, set[int]]]
"""By index and digest: the members that have it."""


class Verdict(NamedTuple):
    """A digest on which a majority of the voters agrees; in a joint configuration, a majority of each half.

    :param index: the entry after which the state has this digest.
    """

    kind: str
    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody needs here
    digest: bytes


@dataclass(frozen=True, slots=True)
class Findings:
    """The result of a comparison.

    :param agreed: by kind, the verdict of the greatest index.
    :param contradicted: the members whose digest differs from a majority's, each with the newest such verdict and its
        own digest at that index.
    :param disputed: the greatest index at which other members differ without a majority, and their digests.
    """

    agreed: dict[str, Verdict] = field(default_factory=dict)
    contradicted: dict[int, tuple[Verdict, bytes]] = field(default_factory=dict)
    disputed: tuple[int, dict[int, bytes]] | None = None


def compare(membership: Membership, reports: Mapping[int, DigestReply], *, majority_decides: bool = True) -> Findings:
    """Compare the members' reports. Learners are compared, but do not count towards a majority; others are ignored.

    Digests of different kinds are neither compared nor counted together.

    :param majority_decides: whether a majority contradicts the others. If not, every difference is a dispute.
    """
    findings = Findings()
    members = {node: report for node, report in reports.items() if node in membership.members}
    kinds = sorted({report.kind for report in members.values() if report.kind})
    tables = {kind: _table(kind, members) for kind in kinds}
    for kind, table in tables.items():
        for index in sorted(table, reverse=True):
            agreed = next((digest for digest, nodes in table[index].items() if has_quorum(membership, nodes)), None)
            if agreed is None:
                continue
            verdict = Verdict(kind, index, agreed)
            findings.agreed.setdefault(kind, verdict)
            for digest, nodes in table[index].items():
                if digest != agreed and majority_decides:
                    for node in nodes:
                        findings.contradicted.setdefault(node, (verdict, digest))
    return Findings(findings.agreed, findings.contradicted, _dispute(tables, findings.contradicted))


def _table(kind: str, members: Mapping[int, DigestReply]) -> _At:
    table: _At = {}
    for node, report in members.items():
        if report.kind == kind:
            for index, digest in report.digests:
                table.setdefault(index, {}).setdefault(digest, set()).add(node)
    return table


def _dispute(tables: Mapping[str, _At], settled: Mapping[int, object]) -> tuple[int, dict[int, bytes]] | None:
    """Return the greatest index at which members outside ``settled`` differ, and their digests."""
    found: tuple[int, dict[int, bytes]] | None = None
    for table in tables.values():
        for index in sorted(table, reverse=True):
            differing = {digest: nodes - settled.keys() for digest, nodes in table[index].items()}
            if sum(1 for nodes in differing.values() if nodes) > 1 and (found is None or index > found[0]):
                found = index, {node: digest for digest, nodes in differing.items() for node in sorted(nodes)}
    return found
