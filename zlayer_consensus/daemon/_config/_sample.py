"""The sample configuration file that ``twistd zconsensus --sample`` prints."""

from __future__ import annotations

import json
from inspect import signature

import msgspec

from ..._config.tables import NOT_IN_RAFT, StorageConfig
from ..._plugins import application_choices
from ...raft import ConsensusConfig

_SAMPLE_HEAD = """\
# One node of a Raft cluster. Run it with: twistd -n --pidfile= zconsensus --config node.toml
# Keys that are commented out show their defaults.
# Environment variables take precedence: ZCONSENSUS_NODE__DATA_DIR over data_dir in [node], and so on.

[node]
# A positive integer that no other member of this cluster has ever had. It applies to the first start only; after that
# the data directory decides.
id = 1
# This node's name, as in members below. A data directory with another name is refused.
# name = "node-1"
# Relative to this file. Never copy, share or restore a data directory.
data_dir = "data"
# A name for the cluster, for people. It applies to the first start only, and must be the same on all members.
# cluster_name = "zlayer"
# What the node runs. Set it, because there is no default; only a program that embeds its node may leave it out.
# It is {application_choices}.
# application = "stock:application"
# The id of your commit, for an application that tells its releases apart. A state machine has no use for it.
# release_label = ""
# How this node calls the others: "stream", or "http" for one HTTP request per call, which takes more processor time.
# "quic" is for links that lose packets. It needs [tls.peer], the extra quic, and the peer port open for UDP too.
# Or "package.module:attribute" for a transport of your own, like log_store and snapshot_store in [storage].
# transport = "stream"

[listen]
# Twisted endpoints at which this node listens.
peer = "tcp:7001:interface=127.0.0.1"
client = "tcp:8001:interface=127.0.0.1"
# Further DNS names at which clients reach this node, such as a load balancer's. Requests to unknown names are refused.
# allowed_hosts = []
# Instead of [clients.NAME]: everybody who reaches listen.client may do anything, even from another machine.
# With neither, a listener on loopback admits only the programs of the node's own user.
# allow_anonymous = false

# [tls.peer]
# TLS between members; required if others than this machine can reach listen.peer. Paths are relative to this file.
# "zconsensus certs" makes the files. New files are loaded without a restart.
# certificate = "certificate.pem"
# key = "key.pem"
# authority = "authority.pem"
# The certificates that the authority has revoked, such as those of removed members.
# crl = "crl.pem"
# Instead: members neither encrypt nor identify themselves, and everybody who reaches listen.peer controls the cluster.
# insecure = false

# [tls.client]
# TLS for clients. With an authority, clients need a certificate from it.
# certificate = "certificate.pem"
# key = "key.pem"
# authority = "clients.pem"
# crl = "clients-crl.pem"

# [advertise]
# The "host:port" at which others reach this node. Required with join; otherwise this node's entry in members has it.
# peer = "127.0.0.1:7001"
# client = "127.0.0.1:8001"

# [clients.NAME]
# A client, and what it may do; required if other machines can reach listen.client. Without any, all may do anything.
# The file has one token, or two while one replaces the other. Paths are relative to this file.
# token = "tokens/NAME"
# Or instead: the common name in its certificate.
# certificate = "NAME"
# Prefixes of the keys that it may read and write; [""] stands for all.
# read = []
# write = []
# administer = false

[cluster]
# The initial members, the same list in each member's file. One is enough: others can join later.
# After the first start, this node uses the list to find members that have moved; keep it up to date.
# Members are matched by name. The default for id 1 is name = "node-1".
members = [
    { id = 1, peer = "127.0.0.1:7001", client = "127.0.0.1:8001" },
]
# For the first start of a node that joins later: peer addresses of running members.
# join = ["127.0.0.1:7001"]
# Set this to true on real machines: nodes without data then wait, and only zconsensus bootstrap creates a cluster.
# existing = false

# [backup]
# Where this node puts a backup of the whole cluster, how often, counted from midnight UTC, and how many are kept.
# directory = "backups"
# every_minutes = 1440
# keep = 7
"""


def sample_config() -> str:
    """Return a sample configuration file. It describes a cluster of one node, and lacks only the application."""
    head = _SAMPLE_HEAD.replace("{application_choices}", application_choices())
    lines = [head, "[raft]"]
    for key, setting in signature(ConsensusConfig).parameters.items():
        if key not in NOT_IN_RAFT and not key.startswith("_"):
            lines.append(f"# {key} = {json.dumps(setting.default)}")
    lines += ["", "[storage]"]
    lines += [f"# {field.name} = {json.dumps(field.default)}" for field in msgspec.structs.fields(StorageConfig)]
    lines += ["", "[log]", "# debug, info, warn, error or critical.", '# level = "info"']
    lines += ["# text, or json for one JSON object per line.", '# format = "text"', ""]
    return "\n".join(lines)
