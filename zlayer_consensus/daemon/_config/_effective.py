"""The configuration that is in effect: the file's, with the node's identity from its data directory.

Node id, cluster name and initial members in the file are for the first start. After that the data directory decides,
and the file need not be kept up to date.
"""

from __future__ import annotations

import json
from typing import NamedTuple

import attrs

from ...node import decode_members
from ...raft import ConsensusConfig, default_name
from ...storage import RealFileSystem, check_node, read_identity
from ._model import NodeConfig


class EffectiveConfig(NamedTuple):
    """The configuration with which a node starts.

    :param config: the file's configuration, with the node's actual id and name.
    :param cluster_id: the cluster to which the node belongs; empty on its first start.
    :param ignored: a line for each key in the file that the data directory overrules.
    """

    config: NodeConfig
    cluster_id: bytes
    ignored: tuple[str, ...]


def effective_config(config: NodeConfig) -> EffectiveConfig:
    """Read the node's identity from its data directory, if there is one, and apply it to the configuration.

    :raises ConfigFileError: if this is the first start, and the file has an error that prevents it.
    :raises StorageError: if the directory belongs to another node, or cannot be read.
    :raises ClusterTooOld: if a version before 0.1.0 has written it.
    """
    identity = read_identity(RealFileSystem(), config.data_dir)
    if identity is None or not identity.cluster_id:
        if config.first_start_errors:
            raise config.first_start_errors[0]
        listed = next((each.name for each in config.members if each.node_id == config.node_id), "")
        _check_certificate(config, config.name or listed or default_name(config.node_id))
        return EffectiveConfig(config, b"", ())

    check_node(identity, config.node_id, config.name, config.data_dir)
    ignored = []

    def note(key: str, value: object, fact: str) -> None:
        shown = json.dumps(value, ensure_ascii=False)
        source = config.sources.of(key)
        ignored.append(f"{source}: {key} = {shown} applies to the first start only, and is ignored: {fact}")

    name = identity.name or config.name
    if config.node_id not in (0, identity.node_id):
        note("node.id", config.node_id, f"the data directory belongs to node {identity.node_id}, {name}")
    if config.name not in ("", name):
        note("node.name", config.name, f"the cluster knows this node as {name}")
    if identity.origin:
        original = decode_members(identity.origin)[0]
        given = config.consensus.cluster_name
        if given not in (original, ConsensusConfig().cluster_name):
            note("node.cluster_name", given, f"the cluster was created as {json.dumps(original, ensure_ascii=False)}")

    _check_certificate(config, name or default_name(identity.node_id))
    return EffectiveConfig(
        attrs.evolve(config, node_id=identity.node_id, name=name), identity.cluster_id, tuple(ignored)
    )


def _check_certificate(config: NodeConfig, name: str) -> None:
    """Refuse the certificate of another member: all others would refuse this node."""
    if config.peer_tls is not None and config.peer_tls.name != name:
        rule = f"belongs to the member {config.peer_tls.name}, and this node is {name}"
        raise config.sources.error("tls.peer.certificate", config.peer_tls.certificate, rule)
