"""The initial members of a cluster."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from hashlib import sha256

from ..._encoding import cbor
from ..._encoding.validation import validate
from ...raft import Membership, default_name

_CLUSTER_ID_BYTES = 16

BY_COMMAND = cbor.dumps("by command")
"""Takes the place of the list in the ``IdentifyRequest`` of a node that an operator has told to bootstrap."""


@dataclass(frozen=True, slots=True, order=True)
class InitialMember:
    """One of the members with which a cluster is bootstrapped.

    :param node_id: a positive number that no other node of the cluster has ever had or will have.
    :param peer_address: ``host:port`` where the other nodes reach it.
    :param client_address: ``host:port`` where clients reach it, or an empty string.
    :param name: its human-readable name, unique in the cluster; by default ``node-ID``.
    """

    node_id: int
    peer_address: str
    client_address: str = ""
    name: str = ""

    def __post_init__(self) -> None:
        if not self.name:
            object.__setattr__(self, "name", default_name(self.node_id))


def as_members(members: Iterable[InitialMember] | Mapping[int, str]) -> list[InitialMember]:
    """Return the members that a program has given, which may be a mapping from ids to peer addresses."""
    if isinstance(members, Mapping):
        found = [InitialMember(node_id, peer_address) for node_id, peer_address in members.items()]
    else:
        found = list(members)
    if not all(isinstance(each, InitialMember) for each in found):
        raise TypeError(f"members must be a list of InitialMember, or map ids to peer addresses, not {members!r}")
    return found


def encode_members(cluster_name: str, members: Iterable[InitialMember]) -> bytes:
    """Encode the list in canonical form, which does not depend on the order of the members."""
    rows = [[member.node_id, member.peer_address, member.client_address, member.name] for member in sorted(members)]
    return cbor.dumps([cluster_name, rows])


def decode_members(listed: bytes) -> tuple[str, list[InitialMember]]:
    """Decode the result of :func:`encode_members`; return the cluster's name and its members.

    :raises ValueError: if the bytes are not such a list.
    """
    plain = cbor.loads(listed, max_items=cbor.FEW_ITEMS)
    name, rows = validate(plain, tuple[str, list[tuple[int, str, str, str]]], "initial members")
    return name, [InitialMember(*row) for row in rows]


def cluster_id_of(cluster_name: str, initial: Membership) -> bytes:
    """Derive a cluster's id from its first entry, so that members with different first entries never work together."""
    return sha256(cbor.dumps([cluster_name, initial.encode()])).digest()[:_CLUSTER_ID_BYTES]


def name_digest(cluster_name: str) -> bytes:
    """Return the digest by which nodes compare the names of their clusters, which may have any length."""
    return sha256(cluster_name.encode()).digest()
