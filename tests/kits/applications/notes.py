"""Notes in a plain state machine, with routes, a status field, a metric and a quota."""

from __future__ import annotations

from dataclasses import dataclass, field

from prometheus_client.core import GaugeMetricFamily

import zlayer_consensus as zc
from zlayer_consensus.daemon import HttpRequest, HttpResponse, Policy, Right
from zlayer_consensus.errors import QuotaExceeded


@dataclass
class Notes:
    texts: list[str] = field(default_factory=list)
    size: int = 0


@dataclass(frozen=True)
class Add(zc.Command[int]):
    text: str


@dataclass(frozen=True)
class Last(zc.Query[str]):
    pass


def _apply(notes: Notes, command: Add) -> int:
    if command.text in notes.texts:
        raise zc.DomainError("duplicate", "there is such a note already")
    notes.texts.append(command.text)
    notes.size += len(command.text)
    return len(notes.texts)


def _query(notes: Notes, _query: Last) -> str:
    return notes.texts[-1] if notes.texts else ""


def _check_quota(notes: Notes, _command: Add, quota_bytes: int) -> None:
    if notes.size >= quota_bytes:
        raise QuotaExceeded(notes.size, quota_bytes)


def _setup(host: zc.Host) -> None:
    async def append(request: HttpRequest) -> HttpResponse:
        return HttpResponse.of_json({"number": await host.node.propose(Add(request.body.decode()))})

    async def last(_request: HttpRequest) -> HttpResponse:
        text = await host.node.query(Last())
        return HttpResponse.of(text.encode(), "text/plain")

    host.add_route("PUT", "/v1/notes", Policy(Right.WRITE, body=1000), append)
    host.add_route("GET", "/v1/notes", Policy(Right.READ), last)
    host.add_status_field("notes", lambda notes, _principal: len(notes.texts))
    host.add_metrics(lambda notes: [GaugeMetricFamily("notes_bytes", "The size of all notes.", notes.size)])


NOTES: zc.Application = zc.Application(
    zc.FunctionStateMachine(Notes(), _apply).fresh,
    name="Notes",
    types=zc.declare_raft_types(Add, int, client_commands=Add, client_queries=Last),
    query=_query,
    check_command=_check_quota,
    setup=_setup,
)
