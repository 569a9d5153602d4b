"""What requests cost the whole cluster, counted instead of timed: function calls, messages, bytes and syncs.

The counts do not depend on the machine. After a change that is meant to cost something, or to save something,
``python -m tests.bench.test_work`` writes the new ones.
"""

from __future__ import annotations

import json
import sys
import sysconfig
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path
from types import FrameType
from typing import Any, Final

from twisted.internet.error import ConnectionDone
from twisted.internet.testing import StringTransport
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase

from tests import ROOT
from tests.daemon.test_config import BOOTSTRAP, parse
from tests.kits.node_cluster import DiskCluster
from tests.network.stream import test_streams
from zlayer_consensus.daemon._assembly import client_site
from zlayer_consensus.daemon.api._components import Components
from zlayer_consensus.daemon.api._resource import client_resource
from zlayer_consensus.kv import TYPES, KeyValueMachine, KeyValueService, Put, encode
from zlayer_consensus.network import Envelope, _codec
from zlayer_consensus.node import ConsensusNode
from zlayer_consensus.testing.contracts._network import REQUESTS

_SAVED: Final = Path(__file__).with_name("work.json")
_GROWTH: Final = 1.1
"""How much more work than the saved one is allowed."""
_STRAY: Final = 2
"""How many events may move into the time that is counted, such as the syncs of a timer."""
_REQUESTS: Final = {1: 32, 64: 192}
"""How many requests are counted if so many are under way at a time."""
_KINDS: Final = ("calls", "messages", "bytes", "syncs")
_VALUE: Final = bytes(100)

_PACKAGES: Final = sysconfig.get_path("purelib")
_OURS: Final = str(ROOT / "zlayer_consensus")
# They stand in for the clock, the network, the disk and the sockets of a real node.
_KIT: Final = (
    f"{_OURS}/testing/",
    *(f"{_PACKAGES}/twisted/internet/{name}.py" for name in ("base", "task", "testing")),
)


class Counted:
    """A cluster of three, whose work is counted.

    Functions count if they are written in Python and installed: ours and Twisted's, not the interpreter's. Neither do
    comprehensions, which are functions in some versions of Python only.
    """

    def __init__(self, test: SynchronousTestCase) -> None:
        self.cluster = DiskCluster(test, application=lambda: (KeyValueMachine(),))
        self.cluster.types = TYPES
        self.leader = self.cluster.begin(1, 2, 3)
        # As quick as a local network, on which the leader spares a follower most messages.
        self.cluster.network.default.delay, self.cluster.step = (0.0001, 0.0003), 0.0005
        self._seen: Counter[str] = Counter()
        self._relevant: dict[Any, str] = {}
        """Which counter a function belongs to, by its code; empty for none."""
        self._envelope: Envelope | None = None
        self.cluster.network.tap = self._request
        self.cluster.network.watch = self._reply

    def count(self, work: Callable[[], object], together: int) -> dict[str, int]:
        """Repeat some work, and return what it costs.

        :param together: how many requests it consists of.
        """
        work()  # so that caches are filled
        self._seen.clear()
        sys.setprofile(self._call)
        try:
            for _ in range(_REQUESTS[together] // together):
                work()
        finally:
            sys.setprofile(None)
        return {"requests": _REQUESTS[together]} | {kind: self._seen[kind] for kind in _KINDS}

    def _call(self, frame: FrameType, event: str, _argument: object) -> None:
        if event == "call":
            code = frame.f_code
            if (kind := self._relevant.get(code)) is None:
                kind = self._relevant[code] = self._kind(code.co_filename, code.co_name)
            self._seen[kind] += 1

    @staticmethod
    def _kind(path: str, name: str) -> str:
        if path.startswith(_KIT):
            return "syncs" if path.endswith("_simfs.py") and name in ("sync", "sync_dir") else ""
        counts = path.startswith((_OURS, _PACKAGES)) and (name == "<lambda>" or not name.startswith("<"))
        return "calls" if counts else ""

    def _request(self, _target: str, envelope: Envelope, request: Any) -> None:
        self._envelope = envelope
        self._message(_codec.encode_request, envelope, request)

    def _reply(self, kind: str, _source: str, _target: str, reply: Any) -> None:
        if kind == "reply" and self._envelope is not None:
            self._message(_codec.encode_reply, self._envelope, reply)

    def _message(self, encode: Callable[[Envelope, Any], tuple[str, bytes]], envelope: Envelope, message: Any) -> None:
        """Encode a message only to know its size: the network does so, too, and that counts."""
        calls = self._seen["calls"]
        size = len(encode(envelope, message)[1])
        self._seen["calls"] = calls
        self._seen["messages"] += 1
        self._seen["bytes"] += size

    def propose(self, count: int) -> None:
        """Propose some commands at the leader, and wait until all are applied."""
        waiting = [self.leader.propose(encode(Put(b"key", _VALUE))) for _ in range(count)]
        for each in waiting:
            self.cluster.result(each)


class Clients:
    """Connections to the client interface of a node."""

    def __init__(self, cluster: DiskCluster, node: ConsensusNode, count: int) -> None:
        self._cluster = cluster
        site = client_site(parse(BOOTSTRAP), cluster.clock, 400, node._node.turns)
        store = KeyValueService(node, node._node.turns)
        client_resource(node, node.machine, cluster.clock, Components(site=site, store=store)).serve_at(site)
        self._wires = [StringTransport() for _ in range(count)]
        self._channels: list[Any] = [site.buildProtocol(None) for _ in range(count)]
        for channel, wire in zip(self._channels, self._wires, strict=True):
            channel.makeConnection(wire)

    def ask(self, request: bytes) -> None:
        """Send a request on each connection, and wait for all answers."""
        for channel, wire in zip(self._channels, self._wires, strict=True):
            wire.clear()
            channel.dataReceived(request)
        self._cluster.until(lambda: all(wire.value() for wire in self._wires))
        for wire in self._wires:
            assert wire.value().startswith(b"HTTP/1.1 200 "), wire.value()

    def close(self) -> None:
        """End the connections."""
        for channel in self._channels:
            channel.connectionLost(Failure(ConnectionDone()))


class Stream:
    """Both ends of a stream, which the cluster's simulated network does without."""

    def __init__(self, test: SynchronousTestCase) -> None:
        self._test = test
        self._ends = test_streams.Case()
        self._ends.setUp()

    def call(self, name: str) -> None:
        """Send a request to the RPC with this name, and receive its reply."""
        reply = self._ends.call(REQUESTS[name])
        self._ends.pump()
        self._test.successResultOf(reply)


def count_all(test: SynchronousTestCase) -> dict[str, dict[str, int]]:
    """Return what each kind of request costs."""
    counted = Counted(test)
    put = b"PUT /v1/kv/key HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n%b" % (len(_VALUE), _VALUE)
    get = b"GET /v1/kv/key HTTP/1.1\r\nHost: localhost\r\n\r\n"
    found = {}
    for together in _REQUESTS:
        found[f"propose, {together} at a time"] = counted.count(partial(counted.propose, together), together)
        clients = Clients(counted.cluster, counted.leader, together)
        found[f"put, {together} at a time"] = counted.count(partial(clients.ask, put), together)
        found[f"get, {together} at a time"] = counted.count(partial(clients.ask, get), together)
        clients.close()
    for together in _REQUESTS:
        clients = Clients(counted.cluster, counted.cluster.followers()[0], together)
        found[f"put at a follower, {together} at a time"] = counted.count(partial(clients.ask, put), together)
        clients.close()
    stream = Stream(test)
    found["append over a stream"] = counted.count(partial(stream.call, "append"), 1)
    found["heartbeat over a stream"] = counted.count(partial(stream.call, "heartbeat"), 1)
    return found


class WorkTests(SynchronousTestCase):
    def test_no_request_costs_more_than_saved(self) -> None:
        saved = json.loads(_SAVED.read_text(encoding="utf-8"))
        grown = [
            f"{name}: {now[kind]} {kind} for {now['requests']} requests instead of {saved[name][kind]}"
            for name, now in count_all(self).items()
            for kind in _KINDS
            if now[kind] > saved[name][kind] * _GROWTH + _STRAY
        ]
        advice = "if that is meant: python -m tests.bench.test_work"
        self.assertEqual(grown, [], f"a request costs over 10 % more than before; {advice}")


if __name__ == "__main__":
    case = WorkTests("test_no_request_costs_more_than_saved")
    counts = [f"  {json.dumps(name)}: {json.dumps(figures)}" for name, figures in count_all(case).items()]
    case.doCleanups()
    _SAVED.write_text("{\n" + ",\n".join(counts) + "\n}\n", encoding="utf-8")
