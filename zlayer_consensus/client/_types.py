"""The types for the members of a cluster, and for the status of a node."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import attrs
import cattrs


@attrs.frozen
class LogPosition:
    """The term and the index of an entry in the log."""

    term: int
    index: int


@attrs.frozen
class Member:
    """A member of the cluster, as recorded in the configuration. :doc:`http-api` explains the fields."""

    id: int
    name: str
    role: str
    auto_promote: bool
    peer_address: str
    client_address: str
    former_address: str
    planned: bool
    incarnation: str


@attrs.frozen
class Membership:
    """The members of the cluster; ``joint`` while the voters change."""

    members: tuple[Member, ...]
    joint: bool


@attrs.frozen
class Peer:
    """What the leader knows of another member. :doc:`http-api` explains the fields."""

    id: int
    match_index: int
    next_index: int
    state: str
    lag: int
    alarmed: bool
    full: bool
    transport: str
    last_contact: float | None


@attrs.frozen
class Status:
    """The state of one node. :doc:`http-api` explains the fields.

    :param plain: the complete JSON response, including fields that have no attribute here.
    """

    id: int
    name: str
    version: str
    cluster_id: str
    role: str
    term: int
    leader_id: int | None
    leader_client_address: str | None
    commit_index: int
    last_applied: int
    durable: int
    last: LogPosition
    snapshot: LogPosition | None
    snapshot_problem: str | None
    ready: bool
    not_ready: str | None
    stopped: bool
    full: bool
    free_bytes: int | None
    needed_bytes: int
    pending_proposals: int
    members: tuple[Member, ...]
    joint: bool
    replication: tuple[Peer, ...]
    plain: Mapping[str, Any] = attrs.field(repr=False, eq=False)


_converter = cattrs.Converter()


def structure(value: Any, kind: Any) -> Any:
    """Convert a node's JSON into one of the classes above. Fields that they lack are left out."""
    return _converter.structure(value, kind)
