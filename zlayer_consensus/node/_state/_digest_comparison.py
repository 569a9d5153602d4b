"""Pure functions that compare the digests which members report (J-92).

Digests of different kinds are neither compared nor counted together.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping
from struct import Struct
from typing import NamedTuple

from ...network import DigestAt, DigestReply
from ...raft import Membership, has_quorum

FAILED = b""
"""Stands for a digest that could not be taken. Without it, the upgrade that repairs the fault could never finish."""
_HEAD = Struct("<QB")
"""The index, and the length of the digest. The digest follows, and then the kind in UTF-8."""


class RecordedDigest(NamedTuple):
    """The digest that the state of every voter had after an entry. A ``DIGEST`` entry with a payload records it.

    It describes a committed entry, so it is true even if the record is never committed itself.
    """

    entry: int
    kind: str
    digest: bytes

    def encode(self) -> bytes:
        """Return the payload of the record."""
        return _HEAD.pack(self.entry, len(self.digest)) + self.digest + self.kind.encode()

    @classmethod
    def decode(cls, payload: bytes) -> RecordedDigest | None:
        """Return the record in the payload of a ``DIGEST`` entry, or None if there is none."""
        if len(payload) < _HEAD.size:
            return None
        entry, length = _HEAD.unpack_from(payload)
        rest = payload[_HEAD.size :]
        return cls(entry, rest[length:].decode(errors="replace"), rest[:length])


def majority_digests(membership: Membership, kind: str, reports: Mapping[int, DigestReply]) -> dict[int, bytes]:
    """Return, by index, the digests that a majority of the voters has; in a joint configuration, of each half.

    :param reports: by node id.
    """
    holders: defaultdict[tuple[int, bytes], set[int]] = defaultdict(set)
    for node_id, report in reports.items():
        if report.kind == kind:
            for index, digest in report.digests:
                holders[index, digest].add(node_id)
    return {
        index: digest
        for (index, digest), node_ids in holders.items()
        if digest != FAILED and has_quorum(membership, node_ids)
    }


def unanimous_digest(membership: Membership, kind: str, reports: Mapping[int, DigestReply]) -> DigestAt | None:
    """Return the newest digest that every voter has reported, or None.

    :param reports: by node id.
    """
    voters = [reports.get(node_id) for node_id in membership.all_voters]
    each = [set(report.digests) if report is not None and report.kind == kind else set() for report in voters]
    return max((at for at in set.intersection(*each) if at.digest != FAILED), default=None)


def describe_difference(
    leader_id: int,
    reports: Mapping[int, DigestReply],
    names: Mapping[int, str] | None = None,
    explain: Callable[[bytes, bytes], str] | None = None,
) -> str:
    """Describe the newest entry after which members have different digests; return an empty string if there is none.

    Only the newest digest of each member counts, because older ones may differ where newer ones agree. All of the
    leader's count, so that members that lag are compared, too.

    :param reports, names: by node id.
    :param explain: says in which part of the state two of the leader's kind of digests differ.
    """
    digests: defaultdict[tuple[int, str], dict[int, bytes]] = defaultdict(dict)
    for node_id, report in sorted(reports.items()):
        for index, digest in report.digests if node_id == leader_id else sorted(report.digests)[-1:]:
            digests[index, report.kind][node_id] = digest
    for (index, kind), by_node in sorted(digests.items(), reverse=True):
        if len(set(by_node.values())) > 1:
            groups: dict[bytes, list[str]] = {}
            for node_id, digest in by_node.items():
                groups.setdefault(digest, []).append((names or {}).get(node_id) or f"node {node_id}")
            (one, few), *_, (other, _) = ordered = sorted(groups.items(), key=lambda group: len(group[1]))
            most = [name for _, who in ordered[1:] for name in who]
            where = explain(one, other) if explain and kind == reports[leader_id].kind else ""
            text = f"{' and '.join(few)} differ{'s' * (len(few) == 1)} from {' and '.join(most)} after entry {index}"
            if len(groups) > 2:
                text = f"{' and '.join(few + most)} have {len(groups)} different digests after entry {index}"
            shown = ", ".join(f"{digest[:8].hex() or 'none'} at {' and '.join(who)}" for digest, who in ordered)
            return f"{text}{where and ', in '}{where} (digests: {shown})"
    return ""
