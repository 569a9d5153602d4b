"""The client's argument and result types: keys, transactions, members, and the status of a node."""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Mapping
from typing import Any, Literal, NamedTuple

import attrs
import cattrs


class KeyValue(NamedTuple):
    """A key and its value, as of one revision.

    :param create_revision: the revision that created the key.
    :param mod_revision: the revision that last changed it.
    :param version: how often it was set since it was created. A new key has 1.
    """

    key: bytes
    value: bytes
    create_revision: int
    mod_revision: int
    version: int


class Page(NamedTuple):
    """Some keys of a range, in byte order.

    :param revision: the revision at which they were read.
    :param next: the key at which the next page starts, or None after the last one. Even a page that is not the last may
        be empty.
    """

    kvs: tuple[KeyValue, ...]
    revision: int
    next: bytes | None


class Written(NamedTuple):
    """The result of a write.

    :param revision: the revision that it created.
    :param create_revision, version: as for :class:`KeyValue`.
    """

    revision: int
    create_revision: int
    version: int


class Deleted(NamedTuple):
    """The result of a deletion: whether the key existed. If it did not, the revision has not changed."""

    deleted: bool
    revision: int


# Transactions


class Compare(NamedTuple):
    """A condition of a transaction.

    For a key that does not exist, version and revisions are 0, and no comparison of the value holds.

    :param operand: bytes for ``value``, and a number otherwise.
    """

    key: bytes
    target: Literal["value", "version", "create_revision", "mod_revision"]
    result: Literal["equal", "not_equal", "less", "greater"]
    operand: bytes | int

    def plain(self) -> dict[str, Any]:
        """Return the JSON object."""
        operand = _base64(self.operand) if isinstance(self.operand, bytes) else self.operand
        return {"key": _base64(self.key), "target": self.target, "result": self.result, self.target: operand}


class Put(NamedTuple):
    """Sets a key in a transaction. The result is a :class:`Written`."""

    key: bytes
    value: bytes

    def plain(self) -> dict[str, Any]:
        """Return the JSON object."""
        return {"op": "put", "key": _base64(self.key), "value": _base64(self.value)}


class Get(NamedTuple):
    """Reads a key in a transaction. The result is a :class:`KeyValue`, or None if the key does not exist."""

    key: bytes

    def plain(self) -> dict[str, Any]:
        """Return the JSON object."""
        return {"op": "get", "key": _base64(self.key)}


class Delete(NamedTuple):
    """Deletes a key in a transaction. The result is a :class:`Deleted`."""

    key: bytes

    def plain(self) -> dict[str, Any]:
        """Return the JSON object."""
        return {"op": "delete", "key": _base64(self.key)}


class TxnResult(NamedTuple):
    """The result of a transaction.

    :param succeeded: whether all comparisons held, so that ``success`` was executed instead of ``failure``.
    :param results: one for each operation, in their order.
    """

    succeeded: bool
    revision: int
    results: tuple[Written | KeyValue | Deleted | None, ...]


def _base64(value: bytes) -> str:
    return b64encode(value).decode("ascii")


# Members and their status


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
    repair: str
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
    repair: str
    pending_proposals: int
    members: tuple[Member, ...]
    joint: bool
    replication: tuple[Peer, ...]
    plain: Mapping[str, Any] = attrs.field(repr=False, eq=False)


_converter = cattrs.Converter()


def structure(value: Any, kind: Any) -> Any:
    """Convert a node's JSON into one of the classes above. Fields that they lack are left out."""
    return _converter.structure(value, kind)
