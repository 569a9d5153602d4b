"""Checks on a node's own machine for anything that keeps it from starting or from working well."""

from __future__ import annotations

import errno
import os
import resource
import shutil
import socket
import statistics
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from email.utils import parsedate_to_datetime
from typing import Any

from OpenSSL import SSL
from twisted.internet.defer import Deferred, DeferredList
from twisted.python.failure import Failure
from twisted.web.client import Agent
from twisted.web.iweb import IResponse

from ..._sync import sync_data
from ...daemon.config._advertised import bound_to
from ...daemon.config._effective import effective_config
from ...daemon.config._model import NodeConfig
from ...daemon.config._parser import load_config
from ...daemon.process._descriptors import connection_limits
from ...errors import ClusterUnreachable, ConfigError, ExitCode, StorageError, StorageFailed
from ...raft import Membership
from ...storage import Manifest, RealFileSystem
from ...storage.log.identity import read_identity
from ...storage.log.index import LogIndex
from ...storage.log.scan import walk_entries
from ...tls import PeerTls
from ...web import Endpoints, cause_of, reason_of, use_bbr
from .._init import members_table
from .._output import size
from ..log._directory import DataDirectory, as_owner, logs_in
from ..log._verdict import fit, judge, refusal
from ._finding import NEW_MEMBER, Finding, clocks_differ
from ._remote import run
from ._survey import Response, best_informed

_SLOW_SECONDS = 0.01
"""A slower disk write is noticeable, because every write to the cluster waits for the disks of a majority."""
_WRITES = 20
_FEW_FILES = 4096
_PEER_TIMEOUT = 3.0
_CLOCKS_APART = 5.0
_NO_START = "The node does not start."


def load_node(path: str) -> NodeConfig | Finding:
    """Return the configuration with which a node would start, or the finding that prevents its start.

    :param path: the node's configuration file.
    """
    directory, name = "", ""
    try:
        config = load_config(path)
        directory, name = config.data_dir, config.name or str(config.node_id)
        with as_owner(directory):  # root can read everything, but perhaps the node's user cannot
            if os.path.exists(directory):
                RealFileSystem().mkdir(directory)  # checks owner and permissions
            return effective_config(load_config(path)).config
    except ConfigError as error:
        subject, _, problem = str(error).partition(": ")
        remedy = f"correct it, and check it with: twistd zconsensus --config {path} --check"
        return Finding(error.exit_code, f"{subject}:", problem, _NO_START, remedy)
    except StorageError as error:
        remedy = (
            "give the node its own data directory; if that is lost, start it with an empty one, and then: "
            f"zconsensus member replace {name}"
        )
        subject = _data_dir(path, directory)
        if isinstance(error, StorageFailed):
            remedy = f"correct owner and permissions, or run this as root: ls -ld {error.path}; chmod 700 {error.path}"
        return Finding(error.exit_code, subject, f"cannot be used: {error}", _NO_START, remedy)


def _data_dir(path: str, directory: str) -> str:
    """Return the subject for findings about the data directory. It names the setting, which may be the mistake."""
    return f'{path}: node.data_dir = "{directory}"'


def examine_node(
    config: NodeConfig, ask: Callable[[Iterable[str]], list[Response]]
) -> tuple[list[Finding], list[Response]]:
    """Return the problems of the node on this machine, and the responses of its cluster's members.

    :param ask: queries the cluster. It is called with the client addresses of the members in the node's log.
    """
    directory = DataDirectory(config.data_dir)
    known, damage = _data(directory)
    findings = [*_configuration(config), *damage, *_disk(config), *_open_files(), *_congestion_control(config)]
    responses = ask([each.client_address for each in known.members.values() if each.client_address])
    best = best_informed(responses)
    findings += _old_addresses(config, [each.status for each in responses if each.status])
    own = next((each for each in responses if each.address == config.client_address), None)
    if own is not None and isinstance(own.error, ClusterUnreachable):
        responses.remove(own)
        if directory.process:
            findings.append(silent_process(directory.process, own.address, "; ".join(own.error.reasons.values())))
    # The lock of a node in another container is not visible here, so a response also shows that it is running.
    if directory.process or (own and own.status and own.status["id"] == config.node_id):
        return findings, responses
    silent = [each.address for each in responses if isinstance(each.error, ClusterUnreachable)]
    others = [each for each in best["members"] if each["client_address"] not in silent] if best else []
    findings += [*_lost_data(config, best, findings), *_ports(config), *_others(config, others)]
    findings += [*_removed(config, known, best)] or [*_stopped(config, findings)]
    # If no member responds, the findings already list those that this node cannot reach.
    return findings, responses if best else [each for each in responses if each.refused]


def _removed(config: NodeConfig, known: Membership, best: Mapping[str, Any] | None) -> Iterator[Finding]:
    """Report that the cluster has removed this node, if it has.

    :param known: the last configuration that the node knows as committed.
    """
    identity = read_identity(RealFileSystem(), config.data_dir)
    missing = (
        identity is not None
        and best is not None
        and best["ready"]  # otherwise its member list may be outdated
        and best["cluster_id"] == identity.cluster_id.hex()
        and config.node_id in known.members
        and config.node_id not in [each["id"] for each in best["members"]]
    )
    if missing or config.node_id in known.tombstones:
        yield Finding(
            ExitCode.REMOVED,
            f"This node, {config.name or config.node_id},",
            "was removed from the cluster",
            f"Its id, {config.node_id}, can never be used again.",
            f"delete its data, {config.data_dir}; to add it again under a new id: {NEW_MEMBER}",
        )


def _stopped(config: NodeConfig, findings: Iterable[Finding]) -> Iterator[Finding]:
    """Report a node that is not running although it could. That is no problem before its first start."""
    starts = all(each.severity != "error" for each in findings)
    if starts and os.path.exists(f"{config.data_dir}/identity"):
        yield Finding(
            ExitCode.UNAVAILABLE,
            f"This node, {config.name or config.node_id},",
            "is not running",
            "Its log says why it ended.",
            f"systemctl start zconsensus; or: twistd -n --pidfile= zconsensus --config {config.sources.path}",
        )


def silent_process(process: int, address: str, reason: str) -> Finding:
    """Return the finding for a node that is running on this machine but does not respond.

    :param address: the address that was tried.
    """
    problem, remedy = "", f"see what it does: journalctl -u zconsensus; top -p {process}"
    try:
        with open(f"/proc/{process}/stat", encoding="utf-8", errors="replace") as file:
            if file.read().rpartition(")")[2].split()[0] == "T":
                problem, remedy = ", because it is suspended", f"let it continue: kill -CONT {process}"
    except OSError:
        pass  # it has just ended
    return Finding(
        ExitCode.UNAVAILABLE,
        f"Process {process}",
        f"is this node, and does not respond at {address}{problem}: {reason}",
        "For the other members, it is down.",
        remedy,
    )


def _configuration(config: NodeConfig) -> Iterator[Finding]:
    for line in filter(None, (config.exposure, *config.warnings)):
        subject, _, problem = line.partition(": ")
        yield Finding(ExitCode.HARMLESS, f"{subject}:", problem, "", "change the setting, unless this is intended")
    # Both listeners usually have the same certificate.
    for tls in {each.certificate: each for each in config.certificates.values() if each.warning}.values():
        code = ExitCode.HARMLESS if tls.valid else ExitCode.CONFIGURATION
        name, folder = config.name or "NAME", os.path.dirname(os.path.dirname(tls.certificate))
        remedy = f"zconsensus certs {folder} {name}"
        if not os.path.exists(f"{folder}/authority"):
            remedy = (
                f"on the machine with the CA: zconsensus certs DIRECTORY {name}; then copy {name}/certificate.pem to "
                f"{tls.certificate}"
            )
        yield Finding(code, f"{config.sources.path}:", tls.warning, "", remedy)


def _data(directory: DataDirectory) -> tuple[Membership, list[Finding]]:
    """Check log and snapshots as a starting node would; return the last committed configuration and the findings."""
    known = Membership()
    if not os.path.exists(f"{directory.path}/identity"):
        return known, []  # the first start creates them
    identity, found, verdict = judge(directory)
    if identity is not None and found is not None:
        try:
            known = _membership(directory, found.index, fit(directory, identity)[1])
        except StorageError as error:
            verdict = refusal(directory, error)
    if verdict.exit_code in (ExitCode.OK, ExitCode.HARMLESS):
        return known, []
    where = f"{directory.path}/{verdict.file}" if verdict.file else directory.path
    return known, [Finding(verdict.exit_code, where, f"is damaged: {verdict.rule}", _NO_START, verdict.advice)]


def _membership(directory: DataDirectory, index: LogIndex, manifest: Manifest | None) -> Membership:
    committed = [each for each in index.configs() if each <= index.committed]
    if not committed:
        return manifest.point.membership if manifest else Membership()
    with directory.purging(lambda _: None):
        [entry] = walk_entries(directory.files, index, committed[-1], committed[-1])
        return Membership.decode(entry.payload)
    return Membership()


def _lost_data(config: NodeConfig, best: Mapping[str, Any] | None, findings: Iterable[Finding]) -> Iterator[Finding]:
    """Report a node that has no data although it is a member of the cluster.

    :param findings: the findings so far. If the directory is unusable, its missing data is not reported too.
    """
    subject = _data_dir(config.sources.path, config.data_dir)
    identity = read_identity(RealFileSystem(), config.data_dir)
    has_data = identity is not None and identity.cluster_id
    if best is None or has_data or subject in [each.subject for each in findings]:
        return
    for member in best["members"]:
        if config.name == member["name"] or config.peer_address == member["peer_address"]:
            remedy = "on the node's machine, correct the setting if it names the wrong directory, or mount the volume"
            if found := _data_of(member["incarnation"], config):
                remedy = f'its data is in {found}: correct the setting, data_dir = "{found}"'
            elif best["ready"]:
                remedy += (
                    f"; only if the data is lost, start the node, and then: zconsensus member replace {member['id']}"
                )
            yield Finding(
                ExitCode.DATA_DIRECTORY,
                subject,
                f"has no data, but the cluster knows this node as {member['name']}, with the id {member['id']}",
                "It would start empty, and wait.",
                remedy,
            )
            return


def _data_of(incarnation: str, config: NodeConfig) -> str:
    """Search beside the data directory and the configuration file for a member's data; return its path, or ""."""
    for path in (config.data_dir, os.path.abspath(config.sources.path)):
        for found in logs_in(os.path.dirname(path)):
            with suppress(StorageError):  # another program may have such a file
                identity = read_identity(RealFileSystem(), found)
                if identity is not None and identity.incarnation.hex() == incarnation:
                    return found
    return ""


def _old_addresses(config: NodeConfig, statuses: Sequence[Mapping[str, Any]]) -> Iterator[Finding]:
    """Report addresses in the configuration file that no member has any more.

    :param statuses: the statuses of the members that responded.
    """
    # A member that is not ready may have moved, and the file may know its new address before the others do.
    if not statuses or not all(each["ready"] for each in statuses):
        return
    members = statuses[0]["members"]
    present = {each[kind] for each in members for kind in ("peer_address", "client_address")}
    # The node's own new address is right, even if the others do not know it yet.
    others = [each for each in config.members if each.name != config.name]
    old = [each.name for each in others if not {each.peer_address, each.client_address} <= present]
    if old:
        ids = {each.name: each.node_id for each in config.members}
        rows = (
            (ids.get(each["name"]) or each["id"], each["name"], each["peer_address"], each["client_address"])
            for each in members
        )
        yield Finding(
            ExitCode.OK,
            f"{config.sources.path}: cluster.members",
            f"has old addresses of {', '.join(old)}",
            "The node knows the current ones, but commands with this file may not find the cluster.",
            f"write the current ones:\n{members_table(rows)}",
        )


def _disk(config: NodeConfig) -> Iterator[Finding]:
    place = config.data_dir
    while not os.path.exists(place):
        place = os.path.dirname(place)
    try:
        seconds = _write_time(place)
    except OSError as error:
        if error.errno != errno.ENOSPC:
            yield Finding(
                ExitCode.DISK_FAILED,
                _data_dir(config.sources.path, config.data_dir),
                f"cannot be used: nothing can be written in {place}: {error.strerror}",
                f"{_NO_START[:-1]}, if it runs as this user.",
                f"correct the setting, or see who may write there: ls -ld {place}",
            )
            return
        seconds = 0.0
    usage = shutil.disk_usage(place)
    needed = min(config.consensus.low_space_bytes, usage.total // 8) + config.storage.segment_bytes
    if usage.free < 2 * needed:
        full = usage.free < needed
        yield Finding(
            ExitCode.DISK_FAILED if full else ExitCode.HARMLESS,
            config.data_dir,
            f"is on a disk with {size(usage.free)} free",
            f"With less than about {size(needed)}, the node accepts nothing but deletions.",
            f"delete other files there, or enlarge the volume: df -h {place}",
        )
    if seconds > _SLOW_SECONDS:
        yield Finding(
            ExitCode.HARMLESS,
            place,
            f"is on a disk that takes {seconds * 1000:.0f} ms for a small write",
            "Every write to the cluster waits for the disks of a majority.",
            "give the data a disk of its own, best an SSD; iostat -x 1 shows who else uses it",
        )


def _write_time(directory: str) -> float:
    """Return the median time of a small durable write, in seconds."""
    times = []
    with tempfile.TemporaryFile(dir=directory) as file:
        for _ in range(_WRITES):
            begin = time.monotonic()
            file.write(bytes(4096))
            file.flush()
            sync_data(file.fileno())
            times.append(time.monotonic() - begin)
    return statistics.median(times)


def _congestion_control(config: NodeConfig) -> Iterator[Finding]:
    if not config.consensus.wan:
        return
    with as_owner(config.data_dir), socket.socket() as probe:  # root may choose any
        reason = use_bbr(probe)
    if reason:
        yield Finding(
            ExitCode.HARMLESS,
            f'{config.sources.path}: raft.profile = "wan"',
            f"asks for BBR as TCP's congestion control, but {reason}",
            "If the links between members lose packets, large writes and snapshots will be very slow.",
            'on Linux: modprobe tcp_bbr; sysctl net.ipv4.tcp_allowed_congestion_control="reno cubic bbr"',
        )


def _ports(config: NodeConfig) -> Iterator[Finding]:
    quic = [("peer", True)] if config.transport == "quic" else []
    for kind, udp in [("peer", False), ("client", False), *quic]:
        endpoint = getattr(config, f"{kind}_endpoint")
        place = bound_to(endpoint)
        if place is None:
            continue
        interface, port = place
        family = socket.AF_INET6 if interface.version == 6 else socket.AF_INET
        with socket.socket(family, socket.SOCK_DGRAM if udp else socket.SOCK_STREAM) as listener:
            if not udp:  # with UDP, the option would share a port that is taken
                listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            try:
                listener.bind((str(interface), port))
            except OSError as error:
                taken = error.errno == errno.EADDRINUSE
                command = f"ss {'-lunp' if udp else '-ltnp'} 'sport = :{port}'"
                remedy = f"find out who listens there: {command}" if taken else "ip address shows which"
                yield Finding(
                    ExitCode.ADDRESS_IN_USE,
                    f"listen.{kind} = {endpoint}",
                    f"cannot be used: {error.strerror}" + (" (the UDP port, for QUIC)" if udp else ""),
                    _NO_START,
                    remedy,
                )


def _open_files() -> Iterator[Finding]:
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    if limit != resource.RLIM_INFINITY and limit < _FEW_FILES:
        yield Finding(
            ExitCode.HARMLESS,
            "This shell",
            f"may open {limit} files at most",
            f"A node with the same limit serves {connection_limits(limit).clients} clients.",
            "LimitNOFILE=65536 in the systemd unit, or --ulimit nofile=65536 for a container",
        )


def _others(config: NodeConfig, members: Sequence[Mapping[str, Any]]) -> Iterator[Finding]:
    """Connect to the other members as the node would, and report those that do not respond."""
    own = config.peer_address.lower()
    names = {each.peer_address: each.name for each in config.members} | dict.fromkeys(config.join, "")
    if members:  # the configuration may have old addresses, which do no harm
        names = {each["peer_address"]: each["name"] for each in members if each["name"] != config.name}
        names[config.peer_address] = config.name
    others = {address: name for address, name in names.items() if address.lower() != own}
    responses = run(lambda reactor: member_clocks(reactor, others, config.peer_tls)) if others else {}
    for address, response in responses.items():
        subject = f"{others[address] or 'The member'} at {address}"
        if isinstance(response, Failure):
            remedy = (
                "on its machine: zconsensus doctor --config /etc/zconsensus/node.toml; if its node runs, look for a "
                "firewall between the two"
            )
            if isinstance(cause_of(response), SSL.Error):
                both = f"{config.name} {others[address]}".strip()
                remedy = f"both need valid certificates from the same CA: zconsensus certs DIRECTORY {both}"
            yield Finding(ExitCode.HARMLESS, subject, f"cannot be reached: {reason_of(response)}", "", remedy)
        elif abs(response) > _CLOCKS_APART:
            yield clocks_differ(subject, response)
    reached = sum(not isinstance(response, Failure) for response in responses.values())
    if not members and not config.join and 2 * (len(names) - len(others) + reached) <= len(names):
        yield Finding(
            ExitCode.UNAVAILABLE,
            "This node",
            f"has no majority: it reaches {reached} of the {len(others)} others in its configuration",
            "It can neither read nor write without one.",
            "start the other nodes, or fix what keeps this one from reaching them",
        )


async def member_clocks(reactor: Any, others: Mapping[str, str], tls: PeerTls | None) -> dict[str, float | Failure]:
    """Make a request to the peer listener of each member.

    :param others: the members' names by address.
    :return: by address, how many seconds the member's clock is ahead of this machine's, or why it did not respond.
    """
    endpoints = Endpoints(reactor, _PEER_TIMEOUT, tls)

    def ahead(response: IResponse) -> float:
        date = response.headers.getRawHeaders("date")
        return parsedate_to_datetime(date[0]).timestamp() - time.time() if date else 0.0

    def ask(address: str, name: str) -> Deferred[float]:
        agent = Agent.usingEndpointFactory(reactor, endpoints.towards(name))
        url = f"{'http' if tls is None else 'https'}://{address}/raft/vote"
        asked: Deferred[Any] = agent.request(b"HEAD", url.encode())
        return asked.addTimeout(_PEER_TIMEOUT, reactor).addCallback(ahead)

    responses = await DeferredList([ask(*each) for each in others.items()], consumeErrors=True)
    endpoints.abort()
    return {address: response for address, (_, response) in zip(others, responses, strict=True)}
