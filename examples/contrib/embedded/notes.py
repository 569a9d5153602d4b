"""Notes, with routes, a status field, a metric and a quota. Start it three times, with the arguments 1, 2 and 3."""

import sys
from dataclasses import dataclass, field

from prometheus_client.core import GaugeMetricFamily

import zlayer_consensus as zc
from zlayer_consensus.contrib import replicated
from zlayer_consensus.daemon import HttpResponse, Policy, Right
from zlayer_consensus.errors import QuotaExceeded

MEMBERS = [zc.InitialMember(n, f"127.0.0.1:{7000 + n}", f"127.0.0.1:{8000 + n}") for n in (1, 2, 3)]


@dataclass
class Notes(replicated.Replicated):
    texts: list[bytes] = field(default_factory=list)
    size: int = 0

    @replicated.command
    def add(self, text: bytes) -> int:
        self.texts.append(text)
        self.size += len(text)
        return len(self.texts)

    @replicated.query
    def last(self) -> bytes:
        return self.texts[-1] if self.texts else b""


def check_quota(notes, command, quota_bytes):
    if notes.size >= quota_bytes:
        raise QuotaExceeded(notes.size, quota_bytes)


def setup(host):
    async def append(request):
        return HttpResponse.of_json({"number": await host.node.propose(Notes.add(request.body))})

    async def last(request):
        return HttpResponse.of(await host.node.query(Notes.last()), "text/plain")

    host.add_route("PUT", "/v1/notes", Policy(Right.WRITE, body=1000), append)
    host.add_route("GET", "/v1/notes", Policy(Right.READ), last)
    host.add_status_field("notes", lambda notes, principal: len(notes.texts))
    host.add_metrics(lambda notes: [GaugeMetricFamily("notes_bytes", "The size of all notes.", notes.size)])


notes = zc.Application(Notes, check_command=check_quota, setup=setup)

if __name__ == "__main__":
    zc.run(int(sys.argv[1]), MEMBERS, f"notes{sys.argv[1]}", notes, config=zc.ConsensusConfig(quota_bytes=1 << 20))
