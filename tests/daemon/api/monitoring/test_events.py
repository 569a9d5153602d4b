"""Tests for the event stream that feeds the web page."""

from __future__ import annotations

import json
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from treq.testing import StubTreq
from twisted.internet.error import ConnectionDone
from twisted.internet.testing import StringTransport
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.config_files import BOOTSTRAP, parse
from tests.kits.simulated_nodes.node_cluster import NodeCluster
from tests.kits.web.hosts import PLAIN, client_resource
from zlayer_consensus._access.admission import TimeBudget
from zlayer_consensus._access.rights import Principal
from zlayer_consensus._config.clients import Clients
from zlayer_consensus.daemon._api._monitoring import _history
from zlayer_consensus.daemon._api._monitoring._components import Components
from zlayer_consensus.daemon._assembly import client_site
from zlayer_consensus.storage import MemLogStore


class AbortRecordingTransport(StringTransport):
    """A transport that records whether it was aborted."""

    aborted = False

    def abortConnection(self) -> None:
        self.aborted = True
        super().abortConnection()


class Watcher:
    """A client that has requested the event stream."""

    def __init__(self, site: Any, headers: str = "", method: str = "GET") -> None:
        self.wire = AbortRecordingTransport()
        self._channel = site.buildProtocol(None)
        self._channel.makeConnection(self.wire)
        head = f"{method} /v1/events HTTP/1.1\r\nHost: 127.0.0.1:8001\r\n{headers}\r\n"
        self._channel.dataReceived(head.encode())

    @property
    def head(self) -> str:
        return str(self.wire.value().partition(b"\r\n\r\n")[0], "ascii")

    def take(self, event: str) -> list[Any]:
        """Return the data of the messages of one type that have arrived since the last call."""
        rest, body = self.wire.value().partition(b"\r\n\r\n")[2], b""
        while rest:
            size, _, rest = rest.partition(b"\r\n")
            body += rest[: int(size, 16)]
            rest = rest[int(size, 16) + 2 :]
        self.wire.io.seek(0)
        self.wire.io.truncate()
        self.wire.write(b"\r\n\r\n")
        start = f"event: {event}\ndata: "
        return [json.loads(each[len(start) :]) for each in body.decode().split("\n\n") if each.startswith(start)]

    def disconnect(self) -> None:
        if self.wire.connected:
            self.wire.connected = False
            self._channel.connectionLost(Failure(ConnectionDone()))


class EventStreamTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.cluster = NodeCluster(self)
        self.node = self.cluster.bootstrap(1, 2, 3)
        self.leader = self.cluster.leader()
        self.cluster.settle()
        self.status_requests = 0
        self.cluster.network.watch = self._watch
        clock = self.cluster.clock
        self.site = client_site(parse(BOOTSTRAP), clock, 100, TimeBudget(clock))
        self.serve(Components(site=self.site))

    def serve(self, components: Components) -> None:
        client_resource(self.node, PLAIN, self.cluster.clock, components).serve_at(self.site)

    def watch(self, headers: str = "", method: str = "GET") -> Watcher:
        watcher = Watcher(self.site, headers, method)
        self.addCleanup(watcher.disconnect)
        return watcher

    def _watch(self, what: str, _source: str, _target: str, message: Any) -> None:
        self.status_requests += what == "request" and type(message).__name__ == "StatusRequest"

    def test_stream_sends_the_state_of_every_member_each_second(self) -> None:
        watcher = self.watch()
        self.assertIn("Content-Type: text/event-stream", watcher.head)
        self.cluster.run(3.5)
        states = watcher.take("state")
        self.assertEqual(len(states), 4)
        members = {each["id"]: each for each in states[-1]["members"]}
        self.assertEqual(sorted(members), [1, 2, 3])
        self.assertEqual([each["status"]["role"] for each in members.values()].count("leader"), 1)
        leader = members[self.leader.node_id]
        self.assertEqual(leader["status"]["role"], "leader")
        self.assertEqual(len(leader["status"]["replication"]), 2)
        metrics = self.leader.metrics()
        self.assertEqual(
            (leader["name"], leader["votes"], leader["status"]["last"]["index"]),
            (metrics.name, True, metrics.last.index),
        )

    @pytest.mark.slow
    def test_cluster_endpoint_lists_all_members_and_marks_the_unreachable_one(self) -> None:
        """The command line client uses ``/v1/cluster`` instead of the event stream."""
        isolated = next(each for each in self.cluster.followers() if each is not self.node)
        self.cluster.isolate(isolated)
        http: Any = StubTreq(client_resource(self.node, PLAIN, self.cluster.clock))
        pending = http.get("http://127.0.0.1/v1/cluster")
        self.cluster.run(2.5)
        http.flush()
        members = json.loads(self.successResultOf(self.successResultOf(pending).content()))["members"]
        self.assertEqual(
            [bool(each["silence"]) for each in members], [each["id"] == isolated.node_id for each in members]
        )
        self.assertEqual(
            [bool(each["status"]) for each in members], [each["id"] != isolated.node_id for each in members]
        )

    def test_node_that_has_stopped_ends_its_streams_and_reports_no_member_as_silent(self) -> None:
        watcher = self.watch()
        self.cluster.run(1.5)
        self.cluster.stop(self.node.node_id)
        self.cluster.run(3.0)
        self.assertTrue(watcher.wire.value().endswith(b"0\r\n\r\n"))
        silences = [member["silence"] for state in watcher.take("state") for member in state["members"]]
        self.assertEqual(set(silences), {None})

        self.assertIn(" 503 ", self.watch().head)
        http: Any = StubTreq(client_resource(self.node, PLAIN, self.cluster.clock))
        self.assertEqual(self.successResultOf(http.get("http://127.0.0.1/v1/cluster")).code, 503)

    def test_only_a_node_that_was_removed_says_so_before_it_ends_its_streams(self) -> None:
        stopped, removed = self.cluster.followers()
        watchers = []
        for node in stopped, removed:
            self.node = node
            self.serve(Components(site=self.site))
            watchers.append(self.watch())
            self.cluster.run(0.5)

        self.cluster.result(self.leader.remove_member(removed.node_id))
        self.cluster.result(removed.when_stopped())
        self.cluster.stop(stopped.node_id)
        self.cluster.run(1)  # until the next poll
        self.assertTrue(all(each.wire.value().endswith(b"0\r\n\r\n") for each in watchers))
        self.assertEqual([each.take("removed") for each in watchers], [[], [{"node": removed.node_id}]])

    def test_member_that_has_lost_its_data_is_flagged(self) -> None:
        """A member with an empty log still responds to polls, but needs an operator's attention."""
        wiped = next(each.node_id for each in self.cluster.followers() if each is not self.node)
        self.cluster.crash(wiped)
        self.cluster.make(wiped, log=MemLogStore(wiped))
        watcher = self.watch()
        self.cluster.run(3.0)
        members = watcher.take("state")[-1]["members"]
        self.assertEqual([each["id"] for each in members if each["data_lost"]], [wiped])

    def test_members_are_polled_only_while_there_are_watchers(self) -> None:
        """All watchers share the same polls, and polling stops when the last one disconnects."""
        self.cluster.run(5.0)
        self.assertEqual(self.status_requests, 0)
        watchers = [self.watch() for _ in range(3)]
        self.cluster.run(2.5)
        self.assertEqual(self.status_requests, 2 * 3)
        for each in watchers:
            each.disconnect()
        self.cluster.run(5.0)
        self.assertEqual(self.status_requests, 2 * 3)

    @pytest.mark.slow
    def test_new_watcher_on_a_follower_gets_the_recent_history_of_the_leader(self) -> None:
        """A follower records samples of the leader's status, and keeps them after the leader has crashed."""
        self.patch(_history, "_SAMPLES", 7)
        self.node, other = self.cluster.followers()
        self.serve(Components(site=self.site, history=_history.record_history(self.node, self.cluster.clock)))
        self.cluster.run(8.5)
        before = self.leader.metrics()
        self.cluster.crash(other.node_id)
        for number in range(3):
            self.cluster.result(self.leader.propose(["set", "key", number], retry=False))
        self.cluster.run(4.0)
        after = self.leader.metrics()
        self.cluster.crash(self.leader.node_id)
        self.cluster.run(6.0)
        [history] = self.watch().take("history")
        self.assertEqual(len(history), 7)
        self.assertEqual(list(history[-1]), ["seconds"])
        first, *_, last = (each for each in history if "term" in each)
        self.assertEqual((first["commit_index"], last["commit_index"]), (before.commit_index, after.commit_index))
        self.assertEqual((sum(first["writes"]), sum(last["writes"])), (0, 3))
        lags = {self.node.node_id: 0, other.node_id: after.last.index - before.last.index}
        self.assertEqual(dict(last["lags"]), lags)

    def test_history_of_an_idle_cluster_asks_only_the_leader(self) -> None:
        self.node, _ = self.cluster.followers()
        _history.record_history(self.node, self.cluster.clock)
        self.cluster.run(4.5)

        asked = []
        ask = self.node.serving.ask_status
        self.patch(self.node.serving, "ask_status", lambda node_id, since: asked.append(node_id) or ask(node_id, since))
        self.cluster.run(4.0)
        self.assertEqual(asked, [self.leader.node_id] * 2)

    def test_unreachable_member_is_shown_with_its_last_status(self) -> None:
        """An unreachable member does not stop the stream from sending new states."""
        isolated = next(each for each in self.cluster.followers() if each is not self.node)
        watcher = self.watch()
        self.cluster.run(1.5)
        self.cluster.isolate(isolated)
        watcher.take("state")
        self.cluster.run(5.0)
        states = watcher.take("state")
        self.assertGreaterEqual(len(states), 4)
        members = {each["id"]: each for each in states[-1]["members"]}
        self.assertTrue(members[isolated.node_id]["silence"])
        self.assertGreater(members[isolated.node_id]["age"], 3)
        self.assertEqual(members[isolated.node_id]["status"]["role"], "follower")
        self.assertIsNone(members[self.node.node_id]["silence"])

    def test_each_watcher_gets_every_cluster_event_once(self) -> None:
        first = self.watch()
        self.cluster.run(2.5)
        texts = [each["text"] for events in first.take("events") for each in events]
        elected = f"node {self.leader.node_id} is leader in term {self.leader.metrics().term}"
        self.assertEqual(texts.count(elected), 1)
        self.assertEqual(len([each for each in texts if " follows " in each]), 2)
        second = self.watch()
        self.cluster.run(2.5)
        self.assertEqual(first.take("events"), [])
        self.assertEqual(sorted(each["text"] for events in second.take("events") for each in events), sorted(texts))

    @pytest.mark.slow
    def test_watcher_that_does_not_read_is_skipped_and_then_disconnected(self) -> None:
        """The node buffers no states for a watcher whose transport is paused."""
        watcher = self.watch()
        self.cluster.run(1.5)
        watcher.take("state")
        producer: Any = watcher.wire.producer
        producer.pauseProducing()
        node = self.cluster.make(4)
        self.cluster.result(self.leader.add_learner(4, node.peer_address))
        self.cluster.run(5.0)
        self.assertEqual(watcher.take("state"), [])
        producer.resumeProducing()
        self.cluster.run(1.0)
        self.assertEqual(len(watcher.take("state")[-1]["members"]), 4)
        producer.pauseProducing()
        self.cluster.run(25.0)
        self.assertFalse(watcher.wire.aborted)
        self.cluster.run(10.0)
        self.assertTrue(watcher.wire.aborted)

    def test_watcher_over_the_limit_gets_429_until_another_disconnects(self) -> None:
        """Event streams must not take the slots of data requests."""
        limit = self.site.limits.reserved // 4
        watchers = [self.watch() for _ in range(limit + 1)]
        self.assertIn(" 429 ", watchers[-1].head)
        watchers[0].disconnect()
        self.assertIn(" 200 ", self.watch().head)

    def test_page_of_a_member_may_read_that_its_token_is_refused(self) -> None:
        clients = Clients()
        token = Path(self.enterContext(TemporaryDirectory()), "token")
        token.touch(0o600)
        token.write_text("a-token-for-the-page")
        clients.add(Principal("reader", {}), str(token))
        client_resource(self.node, PLAIN, self.cluster.clock, clients=clients).serve_at(self.site)

        origin = f"http://{self.cluster.member(2).client_address}"
        head = self.watch(f"Origin: {origin}\r\nAuthorization: Bearer another-token\r\n").head.lower()
        self.assertIn(" 401 ", head)
        self.assertIn(f"access-control-allow-origin: {origin}", head)

    def test_only_pages_of_members_may_read_the_stream_cross_origin(self) -> None:
        """A page switches to another member's stream when its own node fails."""
        origin = f"http://{self.cluster.member(2).client_address}"
        for method in ("GET", "OPTIONS"):
            head = self.watch(f"Origin: {origin}\r\nSec-Fetch-Site: cross-site\r\n", method).head
            self.assertIn(f"Access-Control-Allow-Origin: {origin}", head)
            foreign = self.watch("Origin: http://evil.example\r\n", method).head
            self.assertIn(" 403 ", foreign)
            self.assertNotIn("Access-Control", foreign)
