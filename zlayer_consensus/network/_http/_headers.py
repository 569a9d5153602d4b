"""The headers that identify the nodes and the protocol version."""

from __future__ import annotations

import re

from ...raft import NO_RUN_ID
from .._interfaces import Envelope

CBOR = b"application/cbor"
PROTOCOL_HEADER = b"X-ZLayer-Raft-Protocol"
CLUSTER_HEADER = b"X-ZLayer-Cluster"
FROM_HEADER = b"X-ZLayer-From"
TO_HEADER = b"X-ZLayer-To"
STREAM = "stream"
"""The last part of the path at which a peer accepts streams."""

_NONE = "-"
_CLUSTER = re.compile(rb"[0-9a-f]{32}|-")
_NODE = re.compile(rb"(0|[1-9][0-9]{0,18}):([0-9a-f]{32}|-)")
_VERSIONS = re.compile(rb"([1-9][0-9]{0,3})-([1-9][0-9]{0,3})")


def identity_headers(envelope: Envelope) -> tuple[tuple[bytes, bytes], ...]:
    """Return the headers that name cluster, sender and target.

    The cluster id is written as 32 lower-case hexadecimal digits, a node as ``id:incarnation`` with the incarnation in
    the same form, and an empty value as ``-``. This form is unique, so the receiver can compare headers as bytes.
    """
    return (
        (CLUSTER_HEADER, (envelope.cluster_id.hex() or _NONE).encode("ascii")),
        (FROM_HEADER, _node(envelope.sender_id, envelope.sender_incarnation)),
        (TO_HEADER, _node(envelope.target_id, envelope.target_incarnation)),
    )


def caller_headers(envelope: Envelope, version: int, authorization: bytes | None) -> list[tuple[bytes, bytes]]:
    """Return the headers of every request: the protocol version, the identities, and the token if there is one."""
    token = [] if authorization is None else [(b"Authorization", authorization)]
    return [(PROTOCOL_HEADER, b"%d" % version), *identity_headers(envelope), *token]


def parse_identities(cluster: bytes, sender: bytes, target: bytes) -> Envelope:
    """Invert :func:`identity_headers`. The run ids are left empty, because no header carries them.

    :raises ValueError: if a value is malformed; names the header.
    """
    ends = []
    for name, value in ((FROM_HEADER, sender), (TO_HEADER, target)):
        match = _NODE.fullmatch(value)
        if match is None:
            raise ValueError(f"the header {name.decode()} is not an id and an incarnation")
        ends.append((int(match[1]), _id_of(match[2])))
    if not _CLUSTER.fullmatch(cluster):
        raise ValueError(f"the header {CLUSTER_HEADER.decode()} is not a cluster id")
    return Envelope(_id_of(cluster), *ends[0], *ends[1], NO_RUN_ID)


def _id_of(value: bytes) -> bytes:
    return b"" if value == _NONE.encode() else bytes.fromhex(value.decode("ascii"))


def _node(node_id: int, incarnation: bytes) -> bytes:
    return f"{node_id}:{incarnation.hex() or _NONE}".encode("ascii")


def format_versions(versions: range) -> bytes:
    """Format the range of supported versions for the :data:`PROTOCOL_HEADER` of a refusal."""
    return b"%d-%d" % (versions[0], versions[-1])


def parse_versions(value: bytes) -> range:
    """Parse the result of :func:`format_versions`; empty if it is invalid."""
    match = _VERSIONS.fullmatch(value)
    return range(int(match[1]), int(match[2]) + 1) if match else range(0)
