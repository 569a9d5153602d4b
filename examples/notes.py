"""Notes, with routes, a status field, a metric and a quota. Start it three times, with the arguments 1, 2 and 3."""

import sys

from prometheus_client.core import GaugeMetricFamily

import zlayer_consensus as zc

MEMBERS = [zc.InitialMember(n, f"127.0.0.1:{7000 + n}", f"127.0.0.1:{8000 + n}") for n in (1, 2, 3)]


def add(state, note):
    state["notes"].append(note)
    state["bytes"] += len(note)
    return len(state["notes"])


def check_quota(state, note, quota_bytes):
    if state["bytes"] >= quota_bytes:
        raise zc.QuotaExceeded(state["bytes"], quota_bytes)


def setup(host):
    async def append(request):
        return zc.HttpResponse.of_json({"number": await host.node.propose(request.body)})

    async def last(request):
        notes = await host.node.read_state(lambda state: state["notes"][-1:])
        return zc.HttpResponse.of(b"".join(notes), "text/plain")

    host.add_route("PUT", "/v1/notes", zc.Policy(zc.Right.WRITE, body=1000), append)
    host.add_route("GET", "/v1/notes", zc.Policy(zc.Right.READ), last)
    host.add_status_field("notes", lambda state, principal: len(state["notes"]))
    host.add_metrics(lambda state: [GaugeMetricFamily("notes_bytes", "The size of all notes.", state["bytes"])])


notes = zc.Application({"notes": [], "bytes": 0}, add, name="notes", check_command=check_quota, setup=setup)

if __name__ == "__main__":
    zc.run(int(sys.argv[1]), MEMBERS, f"notes{sys.argv[1]}", notes, config=zc.ConsensusConfig(quota_bytes=1 << 20))
