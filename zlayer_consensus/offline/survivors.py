"""Surveys a member's data for a recovery from the loss of a majority. Nothing is written."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from ..errors import StorageCorrupt
from ..raft import HardState, LogId, Membership
from ..storage.consistency import log_needs_reset
from ..storage.files import IFileSystem
from ..storage.interfaces import Identity
from ..storage.log.index import LogIndex
from ..storage.log.recovery import Layout
from ..storage.log.scan import walk_entries
from ._repair_runs import Traces, find_runs
from .inspect_log import list_segments_in, start_of
from .repair_plan import plan_repair

__all__ = ["Survey", "digest_of", "survey"]

_Counter = Callable[[int], None]


@dataclass(frozen=True)
class Survey:
    """A summary of one survivor's data.

    :param identity: the identity of the member.
    :param last: the position of the last entry.
    :param purged: the position up to which the log was purged.
    :param state: term, vote and commit index.
    :param committed: the highest index known as committed, from the commit index or a snapshot.
    :param snapshot: the index of the newest snapshot; 0 if there is none.
    :param terms: ``(first index, term)`` of each run of entries with the same term after ``purged``.
    :param elapsed_ms: the cluster time of the last entry.
    :param membership: the configuration in effect.
    :param ids: the ids of all current and former members in any configuration of the log or snapshot.
    :param cut: the last index that a repair cut off, and the highest cut-off index known as committed, both read from
        the quarantine. Zeros unless the log was repaired and is still incomplete.
    """

    identity: Identity
    last: LogId
    purged: LogId
    state: HardState
    committed: int
    snapshot: int
    terms: tuple[tuple[int, int], ...]
    elapsed_ms: int
    membership: Membership
    ids: frozenset[int]
    cut: tuple[int, int] = (0, 0)

    @property
    def node_id(self) -> int:
        """The survivor's node id."""
        return self.identity.node_id

    def term_at(self, index: int) -> int | None:
        """Return the term of an entry; None if it was purged or does not exist."""
        if index == self.purged.index:
            return self.purged.term
        if not self.purged.index < index <= self.last.index:
            return None
        return next(term for first, term in reversed(self.terms) if first <= index)

    def to_json(self) -> str:
        """Return the survey as a line of text, to be copied to the machine where the plan is made."""
        body = self.to_plain()
        return json.dumps({"survey": body, "sha256": digest_of(body)}, separators=(",", ":"))

    @classmethod
    def from_json(cls, text: str) -> Survey:
        """Read a survey that :meth:`to_json` has written.

        :raises ValueError: if the text is not a survey, or was changed.
        """
        try:
            document = json.loads(text)
            body = document["survey"]
            if document["sha256"] != digest_of(body):
                raise ValueError("it was changed, or is from another version")
        except (KeyError, TypeError, RecursionError) as error:
            raise ValueError(f"it is not the survey of a survivor: {error!r}") from error
        return cls.from_plain(body)

    def to_plain(self) -> dict[str, Any]:
        """Return the survey as plain values for JSON."""
        mine = self.identity
        return {
            "node_id": mine.node_id,
            "incarnation": mine.incarnation.hex(),
            "cluster_id": mine.cluster_id.hex(),
            "origin": mine.origin.hex(),
            "repair": mine.repair.hex(),
            "former": [each.hex() for each in mine.former],
            "name": mine.name,
            "last": list(self.last),
            "purged": list(self.purged),
            "state": list(self.state),
            "committed": self.committed,
            "snapshot": self.snapshot,
            "terms": [list(run) for run in self.terms],
            "elapsed_ms": self.elapsed_ms,
            "membership": plain_membership(self.membership),
            "ids": sorted(self.ids),
            "cut": list(self.cut),
        }

    @classmethod
    def from_plain(cls, plain: dict[str, Any]) -> Survey:
        """Read the plain values that :meth:`to_plain` has returned.

        :raises ValueError: if they are not a survey.
        """
        try:
            identity = Identity(
                _number(plain["node_id"]),
                bytes.fromhex(plain["incarnation"]),
                bytes.fromhex(plain["cluster_id"]),
                bytes.fromhex(plain["origin"]),
                bytes.fromhex(plain["repair"]),
                tuple(bytes.fromhex(each) for each in plain["former"]),
                str(plain["name"]),
            )
            last_cut, committed_cut = map(_number, plain["cut"])
            found = cls(
                identity,
                LogId(*map(_number, plain["last"])),
                LogId(*map(_number, plain["purged"])),
                HardState(*map(_number, plain["state"])),
                _number(plain["committed"]),
                _number(plain["snapshot"]),
                tuple((_number(first), _number(term)) for first, term in plain["terms"]),
                _number(plain["elapsed_ms"]),
                membership_of(plain["membership"]),
                frozenset(map(_number, plain["ids"])),
                (last_cut, committed_cut),
            )
        except (AttributeError, KeyError, TypeError) as error:
            raise ValueError(f"it is not the survey of a survivor: {error!r}") from error
        begins = found.terms[0][0] if found.terms else found.last.index + 1
        if found.last.index > found.purged.index and begins != found.purged.index + 1:
            raise ValueError("it is not the survey of a survivor: the terms do not begin where the log does")
        return found


def digest_of(body: dict[str, Any]) -> str:
    """Return the SHA-256 digest that protects a survey or plan against changes."""
    text = json.dumps(body, sort_keys=True, separators=(",", ":"))
    return hashlib.sha256(text.encode()).hexdigest()


def _number(value: Any) -> int:
    if type(value) is not int or not 0 <= value < 1 << 63:
        raise TypeError(f"{value!r} is not a valid number")
    return value


def plain_membership(membership: Membership) -> dict[str, Any]:
    """Return a configuration as plain values for JSON."""
    plain = membership.to_plain()
    plain["members"] = [[node_id, incarnation.hex(), *rest] for node_id, incarnation, *rest in plain["members"]]
    return {**plain, "schema": membership.schema.hex()}


def membership_of(plain: dict[str, Any]) -> Membership:
    """Return the configuration from the plain values of :func:`plain_membership`.

    :raises ValueError: if they are not a configuration.
    """
    members = [[node_id, bytes.fromhex(incarnation), *rest] for node_id, incarnation, *rest in plain["members"]]
    return Membership.from_plain({**plain, "members": members, "schema": bytes.fromhex(plain["schema"])})


def survey(files: IFileSystem, directory: str, snapshots: str, advance: _Counter = lambda _size: None) -> Survey:
    """Read and verify all data of a stopped member.

    :param snapshots: the directory of the state machine.
    :param advance: called with the size of each file after reading it.
    :raises StorageError: if anything is damaged, as a new cluster needs intact data.
    :raises NoLog: if there is no log.
    """
    found = plan_repair(files, directory, snapshots, advance=advance)
    if found.needed:
        raise found.damage[0]
    assert found.run is not None
    index, point = found.run.index, found.point
    start = start_of(index)
    manifest = None if found.snapshot is None else found.snapshot.manifest
    ids: set[int] = set()
    for each in _memberships(files, found.run.index):
        ids |= set(each.members) | each.tombstones
    if point is not None:
        ids |= set(point.membership.members) | point.membership.tombstones
    membership = found.membership or Membership()
    last, purged, terms, state = start.last, start.purged, start.terms, start.hard_state
    committed, elapsed_ms = index.committed, 0
    if point is not None:
        committed, elapsed_ms = max(committed, point.last.index), point.elapsed_ms
        if log_needs_reset(start, manifest):
            # The next start of the node resets the log to the snapshot.
            membership, last, purged, terms = point.membership, point.last, point.last, ()
    if last.index > purged.index:
        [newest] = walk_entries(files, index, last.index, last.index)
        elapsed_ms = newest.elapsed_ms
    return Survey(
        found.identity, last, purged, state, committed, 0 if point is None else point.last.index, terms, elapsed_ms,
        membership, frozenset(ids), _cut_off(files, directory, found.identity),
    )  # fmt: skip


def _cut_off(files: IFileSystem, directory: str, identity: Identity) -> tuple[int, int]:
    """Return the index of the last entry that a repair cut off, and of the last one of these known as committed."""
    traces = Traces()
    if identity.repair:
        listed = list_segments_in(files, Layout(directory).cut_by(identity.repair))
        whole = [each for each in listed if each.header is not None and not each.problem]
        find_runs(files, whole, whole[-1].seq if whole else 0, traces, lambda _size: None)
    return traces.last_index, min(traces.last_index, traces.commit_index)


def _memberships(files: IFileSystem, index: LogIndex) -> list[Membership]:
    found = []
    for at in index.configs():
        [entry] = walk_entries(files, index, at, at)
        try:
            found.append(Membership.decode(entry.payload))
        except ValueError as error:
            segment = index.find(at)
            path = "" if segment is None else segment.path
            raise StorageCorrupt(path, 0, f"the configuration in entry {at} is invalid: {error}", at, at) from None
    return found
