"""This node's identity: its id, names and addresses, and its cluster."""

from __future__ import annotations

from typing import NamedTuple

from ...raft import default_name
from ...storage import Identity
from .._application._initial_members import decode_members


class Outside(NamedTuple):
    """Why a node is outside its cluster, and how an operator can make it a member. Both are human-readable texts."""

    reason: str
    remedy: str
    has_lost_data: bool = False


class LocalMember:
    """This node as a member, according to its data directory and its configuration.

    :param node_id: the configured id. Once the log store is open, the id stored there takes precedence.
    :param name: the configured name, or an empty string.
    :param address: where peers reach it.
    :param client_address: where clients reach it, or an empty string.
    :param cluster_name: the configured name of the cluster.
    """

    def __init__(self, node_id: int, name: str, address: str, client_address: str, cluster_name: str) -> None:
        self.address = address
        self.client_address = client_address
        self.given_name = name
        self._cluster_name = cluster_name
        self.identity = Identity(node_id, b"")
        """The identity in the log store; :meth:`update` replaces it as a whole."""
        self.initial_members = b""
        """The encoded list of initial members while this node is bootstrapping a cluster; else empty."""
        self.missing_members: list[str] = []
        """The names of the initial members that have not responded, while this node bootstraps a cluster."""
        self.awaited_members = b""
        """The encoded list of members if this node bootstraps a cluster only when an operator says so; else empty."""
        self.outside: Outside | None = None
        """Set while this node waits for an operator to make it a member."""

    @property
    def node_id(self) -> int:
        """The node's id."""
        return self.identity.node_id

    def update(self, identity: Identity) -> None:
        """Replace the identity with the one that the log store has just read or written."""
        self.identity = identity

    @property
    def name(self) -> str:
        """The node's name in its cluster, or else the configured or default name."""
        return self.identity.name or self.given_name or default_name(self.node_id)

    @property
    def cluster_name(self) -> str:
        """The cluster's original name, if this node took part in the bootstrap; else the configured name."""
        if not self.identity.origin:
            return self._cluster_name
        name, _members = decode_members(self.identity.origin)
        return name
