"""Runs clusters of this version, and writes down their files and messages."""

from __future__ import annotations

import json
import sys
import tarfile
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from shutil import copytree
from tempfile import TemporaryDirectory
from typing import Any

from twisted.internet.defer import DeferredList, gatherResults
from twisted.internet.task import deferLater

from tests.kits.network.relay import Relay
from tests.kits.real_nodes.own_user import OPEN_TO_CLIENTS, OPEN_TO_PEERS
from tests.kits.system import free_ports
from zlayer_consensus import CallFailed, ConsensusConfig, InitialMember, node_service
from zlayer_consensus._util.version import VERSION
from zlayer_consensus.client import ClusterClient
from zlayer_consensus.network._codec import decode_reply, decode_request
from zlayer_consensus.network._endpoints import request_limits
from zlayer_consensus.network._stream import _frames as frames

from .cases import EXACT_TIME, Case, as_text, fields_of, unpack
from .requests import HEAD_END, Requests, http_messages, record_requests

CONFIG = ConsensusConfig(election_timeout_min_ms=2000, election_timeout_max_ms=3000, digest_interval=0.5)


def _frames(data: bytes, limits: frames.Limits, kind: int) -> dict[int, tuple[str, bytes, bytes]]:
    """Return the RPC, the header and the body of the frames of one kind, by the number of the call."""
    reader = frames.FrameReader(limits, lambda *_: True)
    reader.feed(data.partition(HEAD_END)[2])
    return {
        number: (frames.RPCS[rpc], frames.frame_header(found, rpc, status, number, len(body)), body)
        for found, rpc, status, number, body in iter(reader.next, None)
        if found == kind
    }


def _exchanges(sent: bytes, received: bytes) -> Iterator[tuple[str, str, Sequence[bytes], Sequence[bytes]]]:
    """Yield the transport, the RPC, the request and the reply of each successful call over a connection."""
    if sent.startswith(b"GET"):
        if not received.startswith(b"HTTP/1.1 101"):  # the body of a refusal does not consist of frames
            return
        replies = _frames(received, frames.reply_limits(), frames.REPLY)
        requests = _frames(sent, frames.request_frame_limits(request_limits()), frames.REQUEST)
        for number in sorted(requests.keys() & replies.keys()):
            yield "stream", requests[number][0], requests[number][1:], replies[number][1:]
        return
    for request, reply in zip(http_messages(sent), http_messages(received), strict=False):
        if reply[0].startswith(b"HTTP/1.1 200"):
            yield "http", request[0].split()[1].decode().rpartition("/")[2], request, reply


def _members_recording(relays: Sequence[Relay], rpcs: Collection[str]) -> dict[str, Any]:
    """Return the first and the largest call of each RPC and transport, and node 3's request to node 1 for a stream."""
    found: dict[tuple[str, str], list[dict[str, Any]]] = {}
    for sent, received in (each for relay in relays for each in relay.recorded):
        for transport, rpc, request, reply in _exchanges(bytes(sent), bytes(received)):
            call: dict[str, Any] = {"rpc": rpc, "transport": transport}
            for name, (head, body), decode in (("request", request, decode_request), ("reply", reply, decode_reply)):
                fields = fields_of(decode(rpc, body).message)
                call[name] = {"head": as_text(head), "body": as_text(body), "fields": fields}
            call["envelope"] = fields_of(decode_request(rpc, request[1]).envelope)
            found.setdefault((rpc, transport), []).append(call)
    if missing := set(rpcs) - {rpc for rpc, _ in found}:
        sys.exit(f"the members did not call {sorted(missing)}")
    calls = []
    for _, (first, *others) in sorted(found.items()):
        largest = max(first, *others, first, key=lambda call: len(call["request"]["body"] + call["reply"]["body"]))
        calls += [first] if largest is first else [first, largest]
    upgrade = next(sent for sent, _ in relays[0].recorded if sent.startswith(b"GET") and b"-From: 3:" in sent)
    return {"upgrade": as_text(bytes(upgrade).partition(HEAD_END)[0] + HEAD_END), "calls": calls}


def _take_batches(relay: Relay) -> list[dict[str, str]]:
    """Return a client's batches since the last call, with their responses. No request may be in progress."""
    batches = []
    for sent, received in relay.recorded:
        requests, responses = http_messages(bytes(sent)), http_messages(bytes(received))
        for (head, body), (_, response) in zip(requests, responses, strict=True):
            if head.startswith(b"POST /v1/calls"):
                batches.append({"head": as_text(head), "body": as_text(body), "response": as_text(response)})
        sent.clear()
        received.clear()
    return batches


def pack(directory: Path, case: Path) -> None:
    """Write a data directory into a new folder, without the files' owner, and with their exact times of change."""

    def describe(member: tarfile.TarInfo) -> tarfile.TarInfo:
        member.uid = member.gid = 0
        member.uname = member.gname = ""
        path = directory / Path(member.name).relative_to("data")
        member.pax_headers = {EXACT_TIME: str(path.stat().st_mtime_ns)}
        return member

    case.mkdir()
    with tarfile.open(case / "data.tar.xz", "w:xz") as archive:
        archive.add(directory, "data", filter=describe)


async def write_case(reactor: Any, name: str, case: Case, out: Path, work: Path) -> list[Relay]:
    """Take a cluster through every RPC that its application needs, and return the relays to its members.

    Node 1 is its only voter in the end, so that its data runs alone.
    """
    ports = free_ports(6)
    relays = [Relay(reactor, f"127.0.0.1:{port}", record=True) for port in ports[:3]]
    members = [InitialMember(at + 1, relays[at].address, f"127.0.0.1:{ports[3 + at]}") for at in range(3)]
    services = [
        node_service(
            at + 1,
            members[:2] if at < 2 else members[2:],
            work / f"node-{at + 1}",
            case.application,
            reactor=reactor,
            config=CONFIG,
            join=() if at < 2 else [relays[0].address],
            listen={"peer": f"tcp:{ports[at]}:interface=127.0.0.1", **OPEN_TO_CLIENTS},
            tls=OPEN_TO_PEERS,
        )
        for at in range(3)
    ]
    for service in services:
        service.startService()
    for service in services[:2]:
        await service.node.wait.ready(timeout=60)
    front = Relay(reactor, members[0].client_address, record=True)
    admin = ClusterClient(reactor, [members[0].client_address], discover=False, timeout=60)
    second = admin.at(members[1].client_address)
    client = case.connect(reactor, front.address)

    def propose(command: object) -> Any:
        return case.send(client, command).addErrback(lambda failure: failure.trap(CallFailed))

    async def propose_all(commands: Sequence[Any]) -> None:
        """Let the client send the first command, and node 1 the others at once, so that they can share an entry."""
        await propose(commands[0])
        calls = [services[0].node.propose(case.for_node(each)) for each in commands[1:]]
        await gatherResults([call.addErrback(lambda failure: failure.trap(CallFailed)) for call in calls])

    await admin.transfer_leadership(2)  # so that node 1 forwards
    await propose_all(case.in_snapshot)
    await case.read(client)
    await second.snapshot()
    await admin.add_member(3, relays[2].address, role="learner", wait=False)
    await admin.cluster()
    relays[0].disconnect()  # node 1 probes its leader
    await deferLater(reactor, 2)
    await second.transfer_leadership(1)
    await admin.remove_member(2)
    await admin.snapshot()
    await propose_all(case.in_log)
    await deferLater(reactor, 2)  # the log records a digest, which a node checks at its start

    # While the node runs, because it takes another snapshot when it stops.
    pack(work / "node-1", out / name)
    with (out / name / "state.backup").open("wb") as file:
        await admin.backup(file.write)
    _take_batches(front)
    await DeferredList([propose(command) for command in case.batch], consumeErrors=True)
    batches = _take_batches(front)
    await case.read(client)
    batches += _take_batches(front)

    await gatherResults([admin.close(), client.close(), *(service.stopService() for service in services)])
    await gatherResults([relay.close() for relay in (front, *relays)])
    _dump(batches, out / name / "calls.json")
    return relays


def _dump(value: object, path: Path) -> None:
    path.write_text(json.dumps(value, indent=1) + "\n")


async def write_requests(reactor: Any, name: str, case: Case, calls: Requests, out: Path) -> None:
    """Record further requests of a client, to a node with the data that :func:`write_case` has written."""
    with TemporaryDirectory() as work:
        requests = await record_requests(reactor, case, calls, unpack(out / name, Path(work)))
    _dump(requests, out / name / "requests.json")


def write_members(relays: Sequence[Relay], rpcs: Collection[str], out: Path) -> None:
    """Record the messages that have passed some relays, of which the first leads to node 1. They include ``rpcs``."""
    _dump(_members_recording(relays, rpcs), out / "members.json")


@contextmanager
def new_release(releases: Path) -> Iterator[Path]:
    """Provide an empty directory, which becomes that of this version if all goes well. Exit if there is one."""
    target = releases / VERSION
    if target.exists():
        sys.exit(f"{target} exists; recorded data is never written again, so raise the version first")
    with TemporaryDirectory() as out:
        yield Path(out)
        copytree(out, target).chmod(0o755)
