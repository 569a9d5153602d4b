"""Records what a client sends besides commands, and the responses, including errors."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from twisted.internet.task import deferLater

from tests.kits.network.relay import Relay
from tests.kits.real_nodes.own_user import OPEN_TO_CLIENTS
from tests.kits.recordings.isolated import NoNetwork
from tests.kits.system import free_ports
from zlayer_consensus import ConsensusError, InitialMember, node_service

from .cases import Case, as_text

HEAD_END = b"\r\n\r\n"
_NOWHERE = "127.0.0.1:1"


def http_messages(data: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the head and the body of each request or response in one direction of a connection."""
    while HEAD_END in data:
        head, _, data = data.partition(HEAD_END)
        body = b""
        if length := re.search(rb"(?i)content-length: (\d+)", head):
            body, data = data[: int(length[1])], data[int(length[1]) :]
        elif b"chunked" in head:
            size = -1
            while size:
                line, _, data = data.partition(b"\r\n")
                size = int(line or b"0", 16)  # a watch has no end
                body, data = body + data[:size], data[size + 2 :]
        yield head + HEAD_END, body


Requests = dict[str, Callable[[Any], Awaitable[object]]]
"""Calls of a client, by name."""

ADMINISTRATION: Requests = {
    "members": lambda client: client.members(),
    "check writes": lambda client: client.check_writes(),
    "snapshot": lambda client: client.snapshot(),
    "backup": lambda client: client.backup(lambda _chunk: None, stale=True),
    "add an absent learner": lambda client: client.add_member(4, _NOWHERE, role="learner"),
    "add an absent voter": lambda client: client.add_member("node-4", _NOWHERE),
    "promote a non-member": lambda client: client.promote_member(4),
    "replace a non-member": lambda client: client.replace_member(4),
    "transfer to a learner": lambda client: client.transfer_leadership(3),
    "status": lambda client: client.status(),
    "cluster": lambda client: client.cluster(),
    "move": lambda client: client.move_member(3, _NOWHERE, force=True),
    "remove": lambda client: client.remove_member(3, force=True),
}
"""For the recorded data, in which node 1 is the only voter, and node 3 is a learner."""


async def record_requests(reactor: Any, case: Case, calls: Requests, directory: Path) -> list[dict[str, Any]]:
    """Run a node on the recorded data of a case; return the last request of each call, and its response."""
    member = InitialMember(1, *(f"127.0.0.1:{port}" for port in free_ports(2)))
    service = node_service(
        1, [member], directory, case.application, reactor=reactor, transport=NoNetwork, listen=OPEN_TO_CLIENTS
    )
    service.startService()
    client = case.connect(reactor, member.client_address)
    await case.read(client)  # waits for the node
    await client.close()
    relay, found = Relay(reactor, member.client_address, record=True), []
    for name, call in calls.items():
        relay.recorded.clear()
        client = case.connect(reactor, relay.address)
        with suppress(ConsensusError):
            await call(client)
        await client.close()
        await deferLater(reactor, 0.1)
        sent, received = relay.recorded[-1]
        [*_, request], [*_, (head, body)] = http_messages(bytes(sent)), http_messages(bytes(received))
        response = {"status": int(head.split()[1]), "response": as_text(body)}
        found.append({"name": name, "request": as_text(b"".join(request)), **response})
    await service.stopService()
    await relay.close()
    return found
