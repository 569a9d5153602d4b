"""Finds the problems of a running cluster in the statuses of its members.

Each check is a function. To add one, write it and add it to one of the lists at the end of this file.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import cached_property
from typing import Any, Final

import attrs

from ..._addresses import is_loopback
from ...config import ConsensusConfig
from ...errors import ClusterUnreachable, ExitCode, OutOfSpace, RequestRefused, WrongCluster
from .._output import amount, at_time, size
from ._finding import NEW_MEMBER, Finding, clocks_differ
from ._remote import advice_on
from ._survey import Response, best_informed, peer_reports

_SOON_MS: Final = 30 * 86_400_000
_CLOCKS_APART_MS: Final = 5000
_LONG_STALL_MS: Final = ConsensusConfig().election_timeout_min_ms
"""Shorter stalls do not cause an election, and are normal on a busy machine."""
_LAG: Final = 1000
"""The number of entries that a member may lag behind; the same as for a learner that counts as caught up."""
_NEARLY_FULL: Final = 0.8
"""The fraction of its quota at which a store counts as nearly full."""
_BUSY: Final = 0.8
"""The fraction of its client connection limit above which a node gets a warning."""


def examine_cluster(responses: Sequence[Response]) -> Iterator[Finding]:
    """Yield the problems of a cluster.

    :param responses: one for each address that the user gave, and for each member that any response lists.
    """
    best = best_informed(responses)
    if best is None:
        for each in responses:
            yield _no_response(each, each.address)
        return
    cluster = _Cluster(responses, best)
    for check in _OF_CLUSTER:
        yield from check(cluster)
    for member in cluster.responding:
        for examine in _OF_MEMBER:
            yield from examine(member)


def lost_majority(responses: Sequence[Response]) -> Finding | None:
    """Return the finding for a cluster in which no majority of the voters responds, or None."""
    best = best_informed(responses)
    if best is None:
        return None
    cluster = _Cluster(responses, best)
    is_lost = cluster.voters and cluster.spare < 0 and not cluster.is_uncertain
    return next(_unavailable(cluster), None) if is_lost else None


def works(responses: Sequence[Response]) -> bool:
    """Return whether a leader and a majority of the voters have responded just now, and the leader is ready."""
    best = best_informed(responses)
    if best is None or (cluster := _Cluster(responses, best)).is_unavailable:
        return False
    # Check the leader itself: followers stay ready while it cannot commit, because they have all committed entries.
    leaders = [each.status for each in cluster.responding if each.status["role"] == "leader"]
    return not leaders or any(status["ready"] for status in leaders)


@attrs.frozen
class _Member:
    """A member that has responded.

    :param name: its name and client address, for messages.
    :param now_ms: the time on this machine when the response arrived.
    """

    name: str
    status: Mapping[str, Any]
    now_ms: int


@attrs.define(slots=False)  # for the cached properties
class _Cluster:
    """The state of the whole cluster, derived from the responses.

    :param best: the status of the best informed member.
    """

    responses: Sequence[Response]
    best: Mapping[str, Any]

    @cached_property
    def members(self) -> dict[int, Mapping[str, Any]]:
        """The members by id."""
        return {each["id"]: each for each in self.best["members"]}

    @cached_property
    def owners(self) -> dict[str, int]:
        """The ids of the members, by client address."""
        return {member["client_address"]: node_id for node_id, member in self.members.items()}

    @cached_property
    def responding(self) -> list[_Member]:
        """The members that have responded, without duplicates."""
        found = {
            each.status["id"]: _Member(self.name(each.status["id"]), each.status, each.now_ms)
            for each in self.responses
            if each.status is not None and each.status["cluster_id"] == self.best["cluster_id"]
        }
        return list(found.values())

    @cached_property
    def reports(self) -> dict[int, Mapping[str, Any]]:
        """The statuses that members reported to their peers, by id."""
        return peer_reports(self.responses)

    @cached_property
    def voters(self) -> set[int]:
        """The ids of the voters."""
        return {node_id for node_id, member in self.members.items() if member["role"] == "voter"}

    @cached_property
    def alive(self) -> set[int]:
        """The ids of the members that are known to be running, directly or through a peer."""
        found = {each.status["id"] for each in self.responding if not each.status["stopped"]} | self.reports.keys()
        return found | {self.owners.get(each.address, 0) for each in self.responses if each.refused}

    @property
    def spare(self) -> int:
        """How many voters can be lost; negative if there is no majority."""
        return len(self.voters & self.alive) - (len(self.voters) // 2 + 1)

    @property
    def is_uncertain(self) -> bool:
        """Whether the missing members may merely be unreachable from here, because no peer has reported on them."""
        return self.spare < 0 and not self.reports and bool(self.best["ready"])

    @property
    def is_unavailable(self) -> bool:
        """Whether the cluster is unavailable: no leader with a majority responds.

        Readiness does not prove availability: it lasts for two election timeouts after the majority is gone.
        """
        statuses = {each.status["id"]: each.status for each in self.responding} | self.reports
        connected = self.reports.keys() or self.alive
        leads = any(status["role"] == "leader" for node_id, status in statuses.items() if node_id in connected)
        return not (leads and 2 * len(self.voters & connected) > len(self.voters))

    @property
    def outlook(self) -> str:
        """The consequence of a missing member, as a sentence."""
        if self.is_unavailable:
            return ""
        return f"The others keep working, and can lose {self.spare} more." if self.spare else _LAST

    def name(self, node_id: int) -> str:
        """Return a member's name and address."""
        member = self.members.get(node_id)
        return f"{member['name']} ({member['client_address']})" if member else f"node {node_id}"


_LAST: Final = "If one more is lost, the cluster stops."
_ADDRESS: Final = "correct the address; or examine that node on its machine, with zconsensus doctor --config"
_VOLUME: Final = (
    "correct data_dir if it names the wrong directory, or mount its volume, and restart it; without a majority, it "
    "cannot get the data from the others"
)


# The cluster


def _unavailable(cluster: _Cluster) -> Iterator[Finding]:
    """Report a cluster that can neither read nor write."""
    voters, stops = len(cluster.voters), "It can neither read nor write."
    if not cluster.is_unavailable or _awaits_membership(cluster.best):  # or only a non-member responds
        return
    if not voters:
        problem, stops = "is not bootstrapped", "That happens when all of its initial members run at the same time."
        remedy = "start the others; the log of each node names those that it waits for"
    elif cluster.is_uncertain:
        problem = f"cannot be judged from here: {len(cluster.voters & cluster.alive)} of {voters} voters respond"
        stops = "They did not report in time whether they reach the others."
        remedy = "try again, with a --timeout of at least 3 seconds"
    elif cluster.spare < 0:
        missing = sorted(cluster.voters - cluster.alive)
        problem = f"has no majority: {voters - len(missing)} of {voters} voters respond"
        remedy = "start the others; only if their data is lost permanently: zconsensus restore (docs/disaster.rst)"
    else:
        problem = "has no leader, although a majority responds"
        remedy = (
            "wait a few seconds for an election; if there is none, the members do not reach each other: see their logs"
        )
    yield Finding(ExitCode.UNAVAILABLE, "The cluster", problem, stops, remedy)


def _missing(cluster: _Cluster) -> Iterator[Finding]:
    """Report members that do not respond."""
    for each in cluster.responses:
        owner = cluster.owners.get(each.address)
        if each.status is not None:
            continue
        if owner is None:
            # Configuration files may list the addresses of former members, which is harmless.
            if each.error and (not isinstance(each.error, ClusterUnreachable) or not cluster.members):
                yield _no_response(each, each.address, cluster.outlook)
        elif owner in cluster.reports and not each.refused:
            problem = "" if cluster.is_unavailable else cluster.reports[owner]["problem"]
            if each.error:
                yield _out_of_reach(each, cluster.name(owner), problem)
            elif problem:  # it may still be ready; only a direct request would show that
                remedy = "ask it at its own address, or see its log: journalctl -u zconsensus"
                what = f"reports a problem: {problem}"
                yield Finding(ExitCode.UNAVAILABLE, cluster.name(owner), what, "It may not be ready.", remedy)
        elif each.error or owner not in cluster.alive:
            yield _no_response(each, cluster.name(owner), cluster.outlook)


def _no_response(response: Response, subject: str, follows: str = "") -> Finding:
    if isinstance(response.error, WrongCluster):
        return Finding(ExitCode.CONFIGURATION, subject, f"does not respond: {response.error}", follows, _ADDRESS)
    if response.refused:
        remedy = advice_on(response.error) or "see its log: journalctl -u zconsensus"
        return Finding(ExitCode.UNAVAILABLE, subject, f"refuses to report its status: {response.error}", "", remedy)
    remedy = "on its machine: zconsensus doctor --config /etc/zconsensus/node.toml, and journalctl -u zconsensus"
    if is_loopback(response.address):
        remedy = "with the configuration file of this node: zconsensus doctor --config FILE; and see its log"
    return Finding(ExitCode.UNAVAILABLE, subject, f"does not respond: {_reason(response)}", follows, remedy)


def _out_of_reach(response: Response, name: str, problem: str) -> Finding:
    """Return the finding for a member that the others reach, and this machine does not.

    :param problem: the problem that the member reports, or an empty string.
    """
    return Finding(
        ExitCode.UNAVAILABLE if problem else ExitCode.HARMLESS,
        name,
        f"cannot be reached from here: {_reason(response)}",
        f"The other members reach it, and it says: {problem}." if problem else "The other members reach it.",
        "if clients should reach it from here, compare its [advertise], [listen] and [tls.client] with the others'",
    )


def _reason(response: Response) -> str:
    if isinstance(response.error, ClusterUnreachable):
        return "; ".join(response.error.reasons.values())
    return str(response.error or "the other members do not reach it")


def _awaits_membership(status: Mapping[str, Any]) -> bool:
    """Return whether a node is waiting to become a member, because it is new or has lost its data."""
    return bool(status["remedy"] and not status["members"])


def _non_members(cluster: _Cluster) -> Iterator[Finding]:
    """Report nodes that are waiting to become members."""
    for each in cluster.responses:
        if each.status is None or not _awaits_membership(each.status):
            continue
        owner = cluster.owners.get(each.address)
        name = f"{each.status['name']} ({each.address})" if owner is None else cluster.name(owner)
        problem, remedy = each.status["not_ready"], each.status["remedy"]
        if each.status["cluster_id"]:
            yield Finding(ExitCode.UNAVAILABLE, name, f"is not a member yet: {problem}", "", remedy)
        else:
            remedy = _VOLUME if cluster.spare < 0 else remedy
            yield Finding(ExitCode.DATA_DIRECTORY, name, f"has no data: {problem}", cluster.outlook, remedy)


def _wrong_nodes(cluster: _Cluster) -> Iterator[Finding]:
    """Report addresses at which the wrong node responds: another member, or a node of another cluster."""
    for each in cluster.responses:
        status, owner = each.status, cluster.owners.get(each.address)
        if status is None or _awaits_membership(status):
            continue
        if status["cluster_id"] != cluster.best["cluster_id"]:
            yield Finding(
                ExitCode.CONFIGURATION,
                each.address,
                f"belongs to another cluster, {status['cluster_id'] or 'or to none yet'}",
                f"The others belong to {cluster.best['cluster_id']}.",
                _ADDRESS,
            )
        elif owner not in (None, status["id"]):
            yield Finding(
                ExitCode.CONFIGURATION,
                each.address,
                f"is the address of {cluster.name(owner)}, but {cluster.name(status['id'])} responds there",
                "Clients that look for one find the other.",
                "correct advertise.client in the configuration of both",
            )


def _unready(cluster: _Cluster) -> Iterator[Finding]:
    """Report members that have not caught up, or that the others cannot reach."""
    for each in cluster.responding:
        status = each.status
        if not status["not_ready"] or status["full"] or _awaits_membership(status):
            continue
        if status["remedy"] or not cluster.is_unavailable:
            yield _not_ready(each.name, status["not_ready"], status["remedy"])


def _writes(cluster: _Cluster) -> Iterator[Finding]:
    """Report members at which the test write has failed."""
    for each in cluster.responses:
        if each.status is None or (error := each.write_error) is None:
            continue
        name = cluster.name(each.status["id"])
        if isinstance(error, RequestRefused) and error.reason == "forbidden":
            remedy = "use a token with the right to administer, or --config with a node's file"
            yield Finding(ExitCode.OK, name, "was not asked to write", "This client may not check writes.", remedy)
        elif not isinstance(error, OutOfSpace):  # full disks have their own finding
            yield Finding(
                ExitCode.UNAVAILABLE,
                name,
                f"cannot complete a write of 16 KiB: {error}",
                "",
                "see its log and the leader's; check their disks, and whether their link drops large packets (MTU)",
            )


def _not_ready(name: str, problem: str, remedy: str = "") -> Finding:
    remedy = remedy or "wait; if this lasts, see its log: journalctl -u zconsensus"
    return Finding(
        ExitCode.UNAVAILABLE, name, f"is not ready: {problem}", "Do not stop another member before it is.", remedy
    )


def _open_members(cluster: _Cluster) -> Iterator[Finding]:
    """Report members that require no authentication, although others require tokens or certificates."""
    exposed = [each.name for each in cluster.responding if each.status["open"]]
    if exposed and len(exposed) < len(cluster.responding):
        yield Finding(
            ExitCode.CONFIGURATION,
            ", ".join(exposed),
            "accepts requests without authentication, unlike the other members",
            "Whoever reaches its port for clients can change all data of the cluster.",
            "copy the tables [clients.NAME] and the tokens of another member, and restart the node",
        )


def _rights(cluster: _Cluster) -> Iterator[Finding]:
    """Report clients whose rights differ between members."""
    known = {each.name: each.status["rights"] for each in cluster.responding if each.status["rights"] is not None}
    for client in sorted(set().union(*known.values())):
        places: dict[str, list[str]] = {}
        for name, clients in known.items():
            places.setdefault(_as_text(clients.get(client)), []).append(name)
        if len(places) > 1:
            found = "; ".join(f"{rights} at {', '.join(names)}" for rights, names in places.items())
            yield Finding(
                ExitCode.CONFIGURATION,
                f"The client {client}",
                f"does not have the same rights everywhere: {found}",
                "What it may do depends on the member that it asks.",
                f"give every node the same table [clients.{client}] and token file; a changed table needs a restart",
            )


def _revocations(cluster: _Cluster) -> Iterator[Finding]:
    """Report members that accept certificates that others have revoked."""
    for kind in ("peer", "client"):
        listeners = {each.name: each.status["certificates"].get(kind) for each in cluster.responding}
        counts = {name: tls["revoked"] or 0 for name, tls in listeners.items() if tls is not None}
        most = max(counts.values(), default=0)
        for name, count in counts.items():
            if count < most:
                yield Finding(
                    ExitCode.CONFIGURATION,
                    name,
                    f"knows {count} revoked certificates in [tls.{kind}], and another member knows {most}",
                    "Whoever has a revoked certificate may still get in there.",
                    f"copy the newest revocation list to the node, and name it as crl in [tls.{kind}]",
                )


def _as_text(rights: Mapping[str, Any] | None) -> str:
    """Return a client's rights as ``zconsensus init --token`` takes them."""
    if rights is None:
        return "unknown"
    kinds = [kind if not prefix else f"{kind}={prefix}" for kind in ("read", "write") for prefix in rights[kind]]
    return ",".join([*kinds, *(["administer"] if rights["administer"] else [])]) or "none"


def _versions(cluster: _Cluster) -> Iterator[Finding]:
    """Report an unfinished upgrade."""
    versions = {each.status["version"] for each in cluster.responding}
    if len(versions) > 1:
        yield Finding(
            ExitCode.HARMLESS,
            "The members",
            f"have different versions: {', '.join(sorted(versions))}",
            "The cluster uses nothing that is new in the latest one.",
            "finish the upgrade: zconsensus status shows the version of each",
        )


def _few_voters(cluster: _Cluster) -> Iterator[Finding]:
    """Report a cluster that cannot tolerate the loss of a voter."""
    voters = len(cluster.voters)
    if voters in (1, 2):
        yield Finding(
            ExitCode.HARMLESS,
            "The cluster",
            f"has only {amount(voters, 'voter')}",
            "The next loss stops it.",
            f"add members until there are three: {NEW_MEMBER}",
        )


def _followers(cluster: _Cluster) -> Iterator[Finding]:
    """Report followers that have lost entries or lag behind."""
    for peer in cluster.best["replication"] if cluster.best["role"] == "leader" else ():
        name = cluster.name(peer["id"])
        if peer["alarmed"]:
            yield Finding(
                ExitCode.BROKEN_INVARIANT,
                name,
                "has lost entries that it had acknowledged",
                "It no longer counts towards a majority.",
                "its disk loses writes or was restored: start it with an empty data directory, and then: "
                f"zconsensus member replace {peer['id']}",
            )
        elif peer["id"] not in cluster.alive:
            pass  # reported by _missing
        elif peer["lag"] is not None and peer["lag"] > _LAG:
            yield Finding(
                ExitCode.HARMLESS,
                name,
                f"lags behind by {amount(peer['lag'], 'entry')}",
                "Until it has caught up, it cannot take over.",
                "wait; if the number grows, compare disk and network of this member with the others'",
            )


def _agreement(cluster: _Cluster) -> Iterator[Finding]:
    """Report members whose states have diverged."""
    agreement = cluster.best["agreement"] if cluster.best["role"] == "leader" else None
    if agreement and agreement["alarm"]:
        yield Finding(
            ExitCode.BROKEN_INVARIANT,
            "The cluster",
            f"disagrees about its state: {agreement['alarm']}",
            "Results may depend on the member, and the cluster's version does not rise.",
            'keep data and logs, and see "Members whose states differ" in the troubleshooting guide',
        )


def _feature_levels(cluster: _Cluster) -> Iterator[Finding]:
    """Report members that hold back the cluster's feature levels."""
    levels = cluster.best["feature_levels"]
    if cluster.best["role"] == "leader" and levels["held_back_by"]:
        yield Finding(
            ExitCode.HARMLESS,
            ", ".join(map(cluster.name, levels["held_back_by"])),
            "holds back the upgrade of the cluster",
            f"It stays at the feature levels {levels['cluster']} (toolkit.application), and new commands are refused.",
            "install the leader's version there, with the same types, or remove hold_feature_levels",
        )


# Each member


def _disk_space(member: _Member) -> Iterator[Finding]:
    free, needed = member.status["free_bytes"], member.status["needed_bytes"]
    if member.status["full"]:
        yield Finding(
            ExitCode.DISK_FAILED,
            member.name,
            f"has a full disk: {size(free)} are free",
            "It accepts nothing but deletions, and falls behind.",
            f"free {size(max(0, needed - free))} on its disk; it then continues by itself",
        )
    elif free is not None and free < 2 * needed:
        yield Finding(
            ExitCode.HARMLESS,
            member.name,
            f"has {size(free)} free on its disk",
            f"Below {size(needed)}, it accepts nothing but deletions.",
            "delete other files there, or enlarge the volume",
        )


def _quota(member: _Member) -> Iterator[Finding]:
    store = member.status.get("store")
    if store is None or store["memory_bytes"] < _NEARLY_FULL * store["quota_bytes"]:
        return
    # The leader's quota decides, but any member may become the leader.
    refuses = store["memory_bytes"] >= store["quota_bytes"] and member.status["role"] == "leader"
    yield Finding(
        ExitCode.UNAVAILABLE if refuses else ExitCode.HARMLESS,
        member.name,
        f"has a store of {size(store['memory_bytes'])}, and a quota of {size(store['quota_bytes'])}",
        "The cluster refuses puts." if refuses else "A leader whose store has reached its quota refuses puts.",
        "delete keys, or raise quota_bytes in [storage] on every node, and restart them one after the other",
    )


def _snapshots(member: _Member) -> Iterator[Finding]:
    if member.status["snapshot_problem"]:
        yield Finding(
            ExitCode.APPLICATION_FAILED,
            member.name,
            f"cannot save its state: {member.status['snapshot_problem']}",
            "Without snapshots its log grows until the disk is full.",
            "correct the application on all members",
        )


def _failing_tasks(member: _Member) -> Iterator[Finding]:
    for name, problem in member.status["failing_tasks"].items():
        yield Finding(
            ExitCode.HARMLESS,
            member.name,
            f"fails at {name}: {problem}",
            "",
            "correct this; the node tries again by itself, and its log says more",
        )


def _backups(member: _Member) -> Iterator[Finding]:
    backup = member.status["backup"]
    if backup and backup["problem"]:
        yield Finding(
            ExitCode.HARMLESS,
            member.name,
            f"cannot take its scheduled backup: {backup['problem']}",
            f"The newest one is of {at_time(backup['time_ms'])}." if backup["time_ms"] else "There is none yet.",
            "correct this; the node tries again by itself",
        )


def _certificates(member: _Member) -> Iterator[Finding]:
    name = member.status["name"]
    places: dict[int, list[str]] = {}  # both listeners usually have the same certificate
    for kind, certificate in member.status["certificates"].items():
        places.setdefault(certificate["expires_ms"], []).append(f"[tls.{kind}]")
    for expires_ms, tables in places.items():
        left = expires_ms - member.now_ms
        if left < _SOON_MS:
            problem = f"{'expired' if left < 0 else 'expires'} at {at_time(expires_ms)}"
            yield Finding(
                ExitCode.HARMLESS if left > 0 else ExitCode.CONFIGURATION,
                member.name,
                f"has a certificate in {' and '.join(tables)} to replace: {problem}",
                "Once it has expired, new connections fail.",
                f"on the machine with the CA: zconsensus certs DIRECTORY {name}; then copy {name}/certificate.pem "
                "to the node, which needs no restart",
            )


def _clock(member: _Member) -> Iterator[Finding]:
    apart = member.status["time_ms"] - member.now_ms
    if abs(apart) > _CLOCKS_APART_MS:
        yield clocks_differ(member.name, apart / 1000)


def _connections(member: _Member) -> Iterator[Finding]:
    clients = member.status["clients"]
    if clients and clients["connections"] > _BUSY * clients["limit"]:
        yield Finding(
            ExitCode.HARMLESS,
            member.name,
            f"has {clients['connections']} of {clients['limit']} possible client connections",
            "Beyond the limit, clients are refused.",
            "raise the limit of open files: LimitNOFILE=65536 in its unit",
        )


def _stalls(member: _Member) -> Iterator[Finding]:
    loop = member.status["loop"]
    if loop and loop["longest_recent_ms"] > _LONG_STALL_MS:
        yield Finding(
            ExitCode.HARMLESS,
            member.name,
            f"stalled for more than {_LONG_STALL_MS / 1000:g} s within the last minute",
            "Its heartbeats and responses were late, which can cost it the leadership.",
            "look for other programs that use the processor or memory: vmstat 1",
        )


_OF_CLUSTER: Final[Sequence[Callable[[_Cluster], Iterator[Finding]]]] = (
    _unavailable,
    _missing,
    _non_members,
    _wrong_nodes,
    _unready,
    _writes,
    _open_members,
    _rights,
    _revocations,
    _versions,
    _few_voters,
    _followers,
    _agreement,
    _feature_levels,
)
_OF_MEMBER: Final[Sequence[Callable[[_Member], Iterator[Finding]]]] = (
    _disk_space,
    _quota,
    _snapshots,
    _failing_tasks,
    _backups,
    _certificates,
    _clock,
    _connections,
    _stalls,
)
