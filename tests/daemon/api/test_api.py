"""The client and admin interface over HTTP, against a node that does what the test says."""

import inspect
import itertools
import json
import tempfile
import time
from base64 import b64decode, b64encode
from typing import Any
from urllib.parse import quote

from treq.testing import StubTreq
from twisted.internet.error import ConnectionDone
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase
from twisted.web.resource import Resource
from twisted.web.server import Site

from tests.daemon.test_config import BOOTSTRAP, parse
from tests.kits.api import JSON, Answer, ApiTestCase
from tests.kits.fake_node import MAX_PROPOSAL, FakeNode
from tests.kits.node_cluster import NodeCluster, log_lines
from zlayer_consensus.admission import TimeBudget
from zlayer_consensus.daemon._assembly import client_site
from zlayer_consensus.daemon.api._components import Components
from zlayer_consensus.daemon.api._resource import client_resource
from zlayer_consensus.daemon.config._clients import Clients
from zlayer_consensus.daemon.process._gc import CollectorStats
from zlayer_consensus.errors import (
    DeadlineExceeded,
    MembershipRefused,
    NodeStopped,
    OutcomeUnknown,
    Overloaded,
    PeerUnreachable,
)
from zlayer_consensus.kv import MAX_KEY_BYTES, Client, KeyValueMachine, Right
from zlayer_consensus.raft import Membership
from zlayer_consensus.status import DigestStatus, LoopStatus, Problem
from zlayer_consensus.storage import MemStateMachine
from zlayer_consensus.web import Route


def b64(value: bytes) -> str:
    return b64encode(value).decode()


class KeyTests(ApiTestCase):
    def test_put_get_delete(self) -> None:
        """The life of a key; revisions are in the headers."""
        put = self.ask("PUT", "/v1/kv/colour", b"red")
        self.assertEqual(put.json, {"revision": 2, "create_revision": 2, "version": 1})
        put = self.ask("PUT", "/v1/kv/colour", b"blue")
        names = ("Revision", "Create-Revision", "Mod-Revision", "Version", "Index")
        self.assertEqual([put.header("X-ZLayer-" + name) for name in names], ["3", "2", "3", "2", "2"])
        got = self.ask("GET", "/v1/kv/colour")
        self.assertEqual((got.status, got.body), (200, b"blue"))
        self.assertEqual(got.header("content-type"), "application/octet-stream")
        self.assertEqual([got.header("X-ZLayer-" + name) for name in names], ["3", "2", "3", "2", "2"])
        self.assertEqual(self.ask("DELETE", "/v1/kv/colour").json, {"deleted": True, "revision": 4})
        gone = self.ask("DELETE", "/v1/kv/colour")
        self.assertEqual((gone.status, gone.json), (200, {"deleted": False, "revision": 4}))
        missing = self.ask("GET", "/v1/kv/colour")
        self.expect_error(missing, 404, "key_not_found")
        self.assertEqual(missing.header("X-ZLayer-Revision"), "4")

    def test_any_bytes(self) -> None:
        """Keys and values are arbitrary bytes: not UTF-8, slashes, dots, empty segments, escapes of escapes."""
        keys = [
            bytes(range(256)),
            b"/",
            b"//a//b/",
            b"a/b",
            b"a%2Fb",
            b"..",
            b"../../v1/status",
            b"+",
            b" ",
            b"?a=b",
            b"#",
            b";x",
            b"\xff\xfe",
            "ключ".encode(),
            b"x" * MAX_KEY_BYTES,
        ]
        for number, key in enumerate(keys):
            self.put(key, bytes(range(256)) * number)
        for number, key in enumerate(keys):
            got = self.ask("GET", "/v1/kv/" + quote(key, safe=""))
            self.assertEqual((got.status, got.body), (200, bytes(range(256)) * number), key)
        page = self.ask("GET", "/v1/kv")
        self.assertEqual([each["key"] for each in page.json["kvs"]], [b64(key) for key in sorted(keys)])

    def test_slash_may_be_plain(self) -> None:
        self.put(b"a/b//c", b"1")
        self.assertEqual(self.ask("GET", "/v1/kv/a/b//c").body, b"1")
        self.assertEqual(self.ask("GET", "/v1/kv/a/b%2F%2Fc").body, b"1")

    def test_empty_key(self) -> None:
        for method in ("GET", "PUT", "DELETE"):
            self.expect_error(self.ask(method, "/v1/kv/"), 400, "empty_key")
        self.assertEqual(self.node.applied, 0)

    def test_long_key(self) -> None:
        attributes = self.expect_error(self.ask("PUT", "/v1/kv/" + "x" * (MAX_KEY_BYTES + 1)), 413, "key_too_long")
        self.assertEqual(attributes["limit"], MAX_KEY_BYTES)
        self.assertEqual(self.node.applied, 0)

    def test_broken_escape(self) -> None:
        for path in ("/v1/kv/a%", "/v1/kv/a%4", "/v1/kv/%zz"):
            self.expect_error(self.ask("PUT", path, b"x"), 400, "invalid_path")

    def test_empty_value(self) -> None:
        self.put(b"key", b"")
        got = self.ask("GET", "/v1/kv/key")
        self.assertEqual((got.status, got.body), (200, b""))

    def test_too_large_value(self) -> None:
        """A-28: a proposal beyond the limit is refused, and the limit named."""
        attributes = self.expect_error(self.ask("PUT", "/v1/kv/key", bytes(5 << 20)), 413, "proposal_too_large")
        self.assertEqual(attributes["limit"], MAX_PROPOSAL)

    def test_wrong_method(self) -> None:
        answer = self.ask("POST", "/v1/kv/key", b"x")
        self.expect_error(answer, 405, "method_not_allowed")
        self.assertEqual(answer.header("allow"), "GET, HEAD, PUT, DELETE")

    def test_reads_of_the_past(self) -> None:
        for value in (b"1", b"2", b"3"):
            self.put(b"key", value)
        got = self.ask("GET", "/v1/kv/key?revision=3")
        self.assertEqual((got.body, got.header("X-ZLayer-Revision")), (b"2", "3"))
        self.expect_error(self.ask("GET", "/v1/kv/key?revision=1"), 404, "key_not_found")
        self.expect_error(self.ask("GET", "/v1/kv/key?revision=9"), 400, "future_revision")


class ConsistencyTests(ApiTestCase):
    def test_default_is_linearizable(self) -> None:
        self.put(b"key", b"1")
        self.node.calls.clear()
        self.ask("GET", "/v1/kv/key")
        self.ask("GET", "/v1/kv/key?consistency=linearizable&timeout=2.5")
        self.ask("GET", "/v1/kv?consistency=linearizable")
        self.assertEqual(self.node.calls, [("read", None, None), ("read", 2.5, None), ("read", None, None)])

    def test_stale(self) -> None:
        """A stale read answers from what the node has, also without a leader."""
        self.put(b"key", b"1")
        self.node.calls.clear()
        self.node.leader_id = None
        self.assertEqual(self.ask("GET", "/v1/kv/key?consistency=stale").body, b"1")
        self.assertEqual(len(self.ask("GET", "/v1/kv?consistency=stale").json["kvs"]), 1)
        self.assertEqual(self.node.calls, [])
        self.expect_error(self.ask("GET", "/v1/kv/key"), 503, "no_leader")

    def test_stale_at_a_stopped_node(self) -> None:
        self.node.stopped_by = RuntimeError()
        self.expect_error(self.ask("GET", "/v1/kv/key?consistency=stale"), 503, "node_stopped")

    def test_lease_is_refused(self) -> None:
        for path in ("/v1/kv/key", "/v1/kv"):
            self.expect_error(self.ask("GET", path + "?consistency=lease"), 400, "lease_reads_refused")
            self.expect_error(self.ask("GET", path + "?consistency=eventual"), 400, "invalid_option")
        self.assertEqual(self.node.calls, [])


class OptionTests(ApiTestCase):
    def test_bad_options(self) -> None:
        """An option that is misspelt, doubled, out of range or without a value is refused, and named.

        ``?retain`` is no way to ask for ``retain=yes``, and must not remove a member for ever. A prefix with a broken
        escape would be read as something else.
        """
        for method, path, code, field in (
            ("GET", "/v1/kv/key?consistncy=stale", "unknown_option", "consistncy"),
            ("GET", "/v1/kv/key?consistency=stale&consistency=stale", "invalid_option", "consistency"),
            ("GET", "/v1/kv/key?consistency=stale&fast", "unknown_option", "fast"),
            ("GET", "/v1/kv/key?forward=maybe", "invalid_option", "forward"),
            ("GET", "/v1/kv/key?revision=-1", "invalid_option", "revision"),
            ("GET", "/v1/kv/key?revision=1.5", "invalid_option", "revision"),
            ("GET", "/v1/kv/key?revision=99999999999999999999", "invalid_option", "revision"),
            ("GET", "/v1/kv/key?%ff%0a=1", "unknown_option", "\\xff\n"),
            ("GET", "/v1/kv?prefix", "invalid_option", "prefix"),
            ("GET", "/v1/kv?prefix=%", "invalid_option", "query"),
            ("GET", "/v1/kv?prefix=%zz", "invalid_option", "query"),
            ("GET", "/v1/kv?start=a%4", "invalid_option", "query"),
            ("GET", "/v1/status?x=1", "unknown_option", "x"),
            ("GET", "/v1/status?verbose", "unknown_option", "verbose"),
            ("PUT", "/v1/kv/key?consistency=stale", "unknown_option", "consistency"),
            ("PUT", "/v1/kv/key?forward", "invalid_option", "forward"),
            ("PUT", "/v1/kv/key?once", "unknown_option", "once"),
            ("DELETE", "/v1/members/3?retain", "invalid_option", "retain"),
            ("DELETE", "/v1/members/3?force=no&retain", "invalid_option", "retain"),
        ):
            attributes = self.expect_error(self.ask(method, path, b"" if method == "PUT" else None), 400, code)
            self.assertEqual(attributes["field"], field, path)
        self.assertEqual((self.node.calls, len(self.node.membership.members)), ([], 3))

    def test_times(self) -> None:
        """Also those that only Python would read are refused."""
        for value in ("0", "nan", "1e9", "soon", "1_0", "%201", "1%0a", "0x1", "+1", "infinity"):
            answer = self.ask("GET", "/v1/kv/key?timeout=" + value)
            self.assertEqual(self.expect_error(answer, 400, "invalid_option")["field"], "timeout", value)
        for value in ("1", "0.5", "2.", "1e2", "1E-3"):
            self.assertEqual(self.ask("GET", "/v1/kv?timeout=" + value).status, 200)

    def test_empty_queries_are_fine(self) -> None:
        for query in ("?", "?&", "?&&consistency=stale&"):
            self.assertEqual(self.ask("GET", "/v1/kv" + query).status, 200)

    def test_timeout_reaches_the_node(self) -> None:
        self.ask("PUT", "/v1/kv/key?timeout=0.5&forward=yes", b"")
        self.assertEqual(self.node.calls, [("propose", 0, 0, 0.5, True)])


class RangeTests(ApiTestCase):
    def setUp(self) -> None:
        super().setUp()
        for key in (b"a", b"a/1", b"a/2", b"b", b"\xff", b"\xff\xff"):
            self.put(key, b"v" + key)

    def keys(self, query: str) -> list[str]:
        answer = self.ask("GET", "/v1/kv?" + query)
        self.assertEqual(answer.status, 200, answer.body)
        return [each["key"] for each in answer.json["kvs"]]

    def test_everything(self) -> None:
        page = self.ask("GET", "/v1/kv").json
        self.assertEqual((page["more"], page["next"], page["revision"]), (False, None, 7))
        self.assertEqual(
            page["kvs"][1],
            {"key": b64(b"a/1"), "value": b64(b"va/1"), "create_revision": 3, "mod_revision": 3, "version": 1},
        )

    def test_bounds(self) -> None:
        for query, keys in (
            ("prefix=a/", [b"a/1", b"a/2"]),
            ("prefix=a", [b"a", b"a/1", b"a/2"]),
            ("prefix=%ff", [b"\xff", b"\xff\xff"]),
            ("prefix=", [b"a", b"a/1", b"a/2", b"b", b"\xff", b"\xff\xff"]),
            ("prefix=c", []),
            ("start=a/2", [b"a/2", b"b", b"\xff", b"\xff\xff"]),
            ("start=a/2&end=b", [b"a/2"]),
            ("end=a/1", [b"a"]),
            ("start=b&end=a", []),
            ("prefix=a&start=a/1", [b"a/1", b"a/2"]),
        ):
            self.assertEqual(self.keys(query), [b64(key) for key in keys], query)

    def test_pages(self) -> None:
        """``next`` leads through a range, page by page, at one revision."""
        found: list[str] = []
        start = ""
        while True:
            page = self.ask("GET", f"/v1/kv?limit=2&revision=7&start={start}").json
            found += [each["key"] for each in page["kvs"]]
            self.put(b"a/3", b"later")
            if not page["more"]:
                break
            start = quote(b64decode(page["next"]))
        self.assertEqual(found, [b64(key) for key in (b"a", b"a/1", b"a/2", b"b", b"\xff", b"\xff\xff")])

    def test_page_of_large_values(self) -> None:
        for key in (b"c1", b"c2", b"c3", b"c4"):
            self.put(key, bytes(600_000))
        asked = self.http.get("http://127.0.0.1/v1/kv?prefix=c")
        self.clock.advance(0)
        self.http.flush()
        page = self.successResultOf(self.successResultOf(asked).json())
        self.assertEqual((len(page["kvs"]), page["more"], b64decode(page["next"])), (2, True, b"c2\0"))

    def test_contradictions(self) -> None:
        self.expect_error(self.ask("GET", "/v1/kv?end=%00"), 400, "invalid_option")
        self.expect_error(self.ask("GET", "/v1/kv?prefix=a&end=b"), 400, "invalid_option")
        self.expect_error(self.ask("GET", "/v1/kv?prefix=a&start=b"), 400, "invalid_option")
        self.expect_error(self.ask("GET", "/v1/kv?limit=many"), 400, "invalid_option")


class JsonTests(ApiTestCase):
    def test_body_is_not_json(self) -> None:
        for body in (b"{", b"[]", b"\xff", b'{"a":NaN}', b"[" * 5000, b'{"target":1,"target":1}', b"1" * 5000):
            self.expect_error(self.ask("POST", "/v1/transfer", body, JSON), 400, "invalid_json")
        for headers in ({}, {"Content-Type": "text/plain"}):
            self.expect_error(self.ask("POST", "/v1/transfer", b"{}", headers), 415, "unsupported_media_type")
        answer = self.ask("POST", "/v1/transfer", b" " * (2 << 20) + b"{}", JSON)
        self.expect_error(answer, 413, "body_too_large")


class ForwardingTests(ApiTestCase):
    def test_forwarding_refused(self) -> None:
        """A-29, A-30: 421 names the leader, with its address from the configuration."""
        self.node.leader_id = 2
        for method, path, body in (
            ("PUT", "/v1/kv/key", b"x"),
            ("DELETE", "/v1/kv/key", None),
            ("GET", "/v1/kv/key", None),
            ("GET", "/v1/kv", None),
            ("POST", "/v3/kv/txn", b"{}"),
            ("POST", "/v1/sessions", None),
            ("POST", "/v1/members", b'{"id":4,"peer_address":"h:1"}'),
            ("POST", "/v1/transfer", None),
            ("DELETE", "/v1/members/3", None),
        ):
            answer = self.ask(method, path + "?forward=no", body, JSON)
            attributes = self.expect_error(answer, 421, "not_leader")
            self.assertEqual(answer.header("X-Leader-Addr"), "10.0.0.2:8000")
            self.assertEqual(attributes, {"leader_id": 2, "leader_client_address": "10.0.0.2:8000"})
        self.assertEqual(self.node.applied, 0)
        self.assertEqual(self.ask("GET", "/v1/kv?consistency=stale&forward=no").status, 200)

    def test_no_leader(self) -> None:
        self.node.leader_id = None
        answer = self.ask("PUT", "/v1/kv/key?forward=no", b"x")
        self.expect_error(answer, 503, "no_leader")
        self.assertEqual(answer.header("X-Leader-Addr"), None)
        self.assertEqual(answer.header("Retry-After"), "1")


class SessionTests(ApiTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.session = str(self.ask("POST", "/v1/sessions").json["session"])

    def put_in_session(self, sequence: str, value: bytes, session: str | None = None) -> Answer:
        headers = {"X-ZLayer-Session": session or self.session, "X-ZLayer-Sequence": sequence}
        return self.ask("PUT", "/v1/kv/key", value, headers)

    def test_retry_is_answered_not_repeated(self) -> None:
        first = self.put_in_session("1", b"x")
        again = self.put_in_session("1", b"x")
        self.assertEqual((first.status, first.body), (again.status, again.body))
        self.assertEqual(self.ask("GET", "/v1/kv/key").header("X-ZLayer-Version"), "1")

    def test_definite_errors(self) -> None:
        """A-31: unknown session, same sequence with another payload."""
        self.put_in_session("1", b"x")
        self.expect_error(self.put_in_session("1", b"y"), 409, "session_sequence_reused")
        self.expect_error(self.put_in_session("2", b"y", session="999"), 409, "session_expired")
        self.assertEqual(self.ask("GET", "/v1/kv/key").body, b"x")

    def test_headers_are_checked(self) -> None:
        for headers in (
            {"X-ZLayer-Session": "1"},
            {"X-ZLayer-Sequence": "1"},
            {"X-ZLayer-Session": "0", "X-ZLayer-Sequence": "1"},
            {"X-ZLayer-Session": "1", "X-ZLayer-Sequence": "-1"},
            {"X-ZLayer-Session": "one", "X-ZLayer-Sequence": "1"},
            {"X-ZLayer-Session": "1", "X-ZLayer-Sequence": "9" * 30},
        ):
            self.expect_error(self.ask("PUT", "/v1/kv/key", b"x", headers), 400, "invalid_header")
            self.expect_error(self.ask("POST", "/v3/kv/txn", b"{}", {**JSON, **headers}), 400, "invalid_header")

    def test_session_headers_that_come_twice(self) -> None:
        """Which of two sessions was meant, nobody knows: a write that is done exactly once must not guess."""
        for name in ("X-ZLayer-Session", "X-ZLayer-Sequence"):
            headers: Any = {"X-ZLayer-Session": self.session, "X-ZLayer-Sequence": "1"}
            headers[name] = [self.session, "1"]
            asked = self.http.request("PUT", "http://127.0.0.1/v1/kv/key", data=b"x", headers=headers)
            self.http.flush()
            response = self.successResultOf(asked)
            answer = Answer(response, self.successResultOf(response.content()))
            self.assertEqual(self.expect_error(answer, 400, "invalid_header")["field"], name)
        self.assertEqual(self.ask("GET", "/v1/kv/key").status, 404)


class StatusTests(ApiTestCase):
    def test_status(self) -> None:
        self.put(b"key", b"1")
        status = self.ask("GET", "/v1/status").json
        expected = {
            "id": 1,
            "cluster_id": (b"c" * 16).hex(),
            "role": "leader",
            "term": 3,
            "leader_id": 1,
            "leader_client_address": "10.0.0.1:8000",
            "commit_index": 1,
            "last_applied": 1,
            "last": {"term": 3, "index": 1},
            "purged": 0,
            "snapshot": None,
            "joint": False,
            "store": {
                "revision": 2,
                "compacted_revision": 1,
                "keys": 1,
                "leases": 0,
                "watches": 0,
                "memory_bytes": self.node.machine.memory_bytes,
                "quota_bytes": 1 << 30,
                "digest": self.node.machine.digest().hex(),
            },
        }
        self.assertEqual({name: status[name] for name in expected}, expected)
        self.assertEqual(
            status["members"][1],
            {
                "id": 2,
                "name": "node-2",
                "role": "voter",
                "auto_promote": False,
                "peer_address": "10.0.0.2:7000",
                "client_address": "10.0.0.2:8000",
                "former_address": "",
                "planned": False,
                "incarnation": "02" * 16,
            },
        )
        lag = [(key, each["lag"], each["state"], each["last_contact"]) for key, each in status["replication"].items()]
        self.assertEqual(lag, [("2", 0, "replicate", 0.25), ("3", 1, "probe", None)])

    def test_status_of_the_comparison(self) -> None:
        self.node.digest = DigestStatus("kind", 128, 64, "", 2, 32, 96)
        expected = {"kind": "kind", "index": 128, "agreed": 64, "alarm": "", "alarms": 2}
        expected |= {"started_after": 32, "compared": 96}
        self.assertEqual(self.ask("GET", "/v1/status").json["digest"], expected)

    def test_metric_of_a_problem_lasts_as_long_as_the_problem(self) -> None:
        line = b'\nzconsensus_problem{kind="peer_lags",severity="warning",subject="2"} 1.0'
        self.node.problems = (Problem("peer_lags", "warning", "finds that node 2 lags", subject="2"),)
        self.assertIn(line, self.ask("GET", "/metrics").body)
        self.clock.advance(1)  # the text is reused for a second
        self.node.problems = ()
        self.assertNotIn(b"\nzconsensus_problem{", self.ask("GET", "/metrics").body)

    def test_status_of_the_loop(self) -> None:
        """The probe's figures, and the collector's of a process that watches it."""
        self.assertEqual(self.ask("GET", "/v1/status").json["loop"], None)
        self.assertEqual(self.ask("GET", "/v1/status").json["collector"], None)
        self.assertEqual(self.ask("GET", "/v1/status").json["digest"], None)
        self.node.loop = LoopStatus(0.02, 0.1234, 0.05, 3, 0.0111)
        collector_stats = CollectorStats(time.perf_counter)
        collector_stats.full, collector_stats.longest_full, collector_stats.longest_young = 7, 0.0456, 0.0008
        self.http = StubTreq(
            client_resource(self.node, self.node.machine, components=Components(collector_stats=collector_stats))
        )
        status = self.ask("GET", "/v1/status").json
        expected = {
            "interval": 0.02, "longest": 0.1234, "longest_recent": 0.05, "longest_work": 0.0111, "stalls": 3,
            "own_stalls": 0,
        }  # fmt: skip
        self.assertEqual(status["loop"], expected)
        self.assertEqual(status["collector"], {"full": 7, "longest_full": 0.0456, "longest_young": 0.0008})

    def test_status_without_leader(self) -> None:
        self.node.leader_id = None
        status = self.ask("GET", "/v1/status").json
        self.assertEqual((status["leader_id"], status["leader_client_address"]), (None, None))
        self.assertEqual(status["replication"], {})

    def test_health(self) -> None:
        self.node.leader_id = None
        self.assertEqual(self.ask("GET", "/health").status, 200)
        self.node.stopped_by = RuntimeError()
        self.expect_error(self.ask("GET", "/health"), 503, "node_stopped")

    def test_ready(self) -> None:
        self.assertEqual(self.ask("GET", "/ready").status, 200)
        self.node.not_ready = "it lacks 7 entries"
        self.expect_error(self.ask("GET", "/ready"), 503, "not_ready")
        self.assertEqual(self.ask("GET", "/ready").json["message"], "it lacks 7 entries")
        status = self.ask("GET", "/v1/status").json
        self.assertEqual((status["ready"], status["not_ready"]), (False, "it lacks 7 entries"))

    def test_caches_keep_no_reads(self) -> None:
        self.ask("PUT", "/v1/kv/a")
        for path in ("/v1/kv/a", "/v1/kv/missing", "/v1/kv?prefix=a", "/v1/status", "/ready"):
            self.assertEqual(self.ask("GET", path).header("cache-control"), "no-store", path)

    def test_health_checks_of_load_balancers(self) -> None:
        """HAProxy's default method is OPTIONS."""
        for path in ("/ready", "/health"):
            self.assertEqual(self.ask("OPTIONS", path).status, 200)
        self.node.not_ready = "it lacks 7 entries"
        self.expect_error(self.ask("OPTIONS", "/ready"), 503, "not_ready")

    def test_another_application(self) -> None:
        """A node with an application of its own has the admin interface, and no keys."""
        self.node = FakeNode(machine=object())
        self.serve()
        self.assertEqual(self.ask("GET", "/v1/status").json["store"], None)
        for method, path in (("GET", "/v1/kv/key"), ("PUT", "/v1/kv/key"), ("GET", "/v1/kv"), ("POST", "/v3/kv/txn")):
            self.expect_error(self.ask(method, path), 404, "not_found")


class MemberTests(ApiTestCase):
    def roles(self, answer: Answer) -> dict[int, str]:
        self.assertEqual(answer.status, 200, answer.body)
        return {each["id"]: each["role"] for each in answer.json["members"]}

    def test_a_node_that_knows_no_members(self) -> None:
        """It has lost its data. A client must not take it for a cluster without members, but ask another node."""
        self.node.membership, self.node.not_ready = Membership(), "its data directory is empty"
        self.expect_error(self.ask("GET", "/v1/members"), 503, "not_ready")

    def test_life_of_a_member(self) -> None:
        body = {"id": 4, "peer_address": "10.0.0.4:7000", "client_address": "10.0.0.4:8000"}
        three = dict.fromkeys((1, 2, 3), "voter")
        self.assertEqual(self.roles(self.ask("GET", "/v1/members")), three)
        answer = self.ask_json("POST", "/v1/members?timeout=9", {**body, "auto_promote": True, "wait": True})
        self.assertEqual(self.roles(answer), {**three, 4: "learner"})
        self.assertEqual(self.node.calls[-1], ("add_learner", 4, True, True, 9.0))
        self.assertEqual(self.roles(self.ask("POST", "/v1/members/4/promote")), {**three, 4: "voter"})
        self.assertEqual(self.roles(self.ask("DELETE", "/v1/members/4")), three)
        body = {"id": 5, "peer_address": "10.0.0.5:7000", "role": "voter"}
        self.assertEqual(self.roles(self.ask_json("POST", "/v1/members", body)), {**three, 5: "voter"})
        body = {"id": 6, "peer_address": "10.0.0.6:7000"}
        self.assertEqual(self.roles(self.ask_json("POST", "/v1/members", body)), {**three, 5: "voter", 6: "learner"})
        self.assertEqual(self.roles(self.ask("DELETE", "/v1/members/6")), {**three, 5: "voter"})

    def test_promotion_may_be_repeated(self) -> None:
        self.assertEqual(self.roles(self.ask("POST", "/v1/members/1/promote")), dict.fromkeys((1, 2, 3), "voter"))

    def test_replacement(self) -> None:
        roles = self.roles(self.ask("POST", "/v1/members/3/replace"))
        self.assertEqual(roles, {1: "voter", 2: "voter", 1003: "learner"})
        self.expect_error(self.ask("POST", "/v1/members/3/replace"), 409, "membership_refused")

    def test_removal_that_retains_or_forces(self) -> None:
        roles = self.roles(self.ask("DELETE", "/v1/members/3?retain=yes&force=yes"))
        self.assertEqual(roles, {1: "voter", 2: "voter", 3: "learner"})
        self.assertEqual(self.node.calls[-1], ("remove_voter", 3, True, True))
        self.expect_error(self.ask("DELETE", "/v1/members/3?retain=yes"), 400, "invalid_option")
        self.ask("DELETE", "/v1/members/2?force=no")
        self.assertEqual(self.node.calls[-1], ("remove_voter", 2, False, False))

    def test_change_of_address(self) -> None:
        body = {"peer_address": "10.0.1.2:7000", "client_address": "10.0.1.2:8000"}
        members = self.ask_json("PUT", "/v1/members/2/address", body).json["members"]
        self.assertEqual((members[1]["peer_address"], members[1]["client_address"]), tuple(body.values()))
        self.assertEqual(self.node.calls[-1], ("change_address", 2, False))
        self.ask_json("PUT", "/v1/members/2/address?force=yes", body)
        self.assertEqual(self.node.calls[-1], ("change_address", 2, True))
        self.expect_error(self.ask_json("PUT", "/v1/members/2/address?force=1", body), 400, "invalid_option")

    def test_addresses_that_nobody_can_connect_to(self) -> None:
        """A-32: a typing error in a committed address would cut the member off from its cluster."""
        before = self.node.membership
        for address in ("nonsense", "h:0", "h:99999", "http://h:1", "a b:1", "0.0.0.0:80", "[::]:80", "h:1/x", ":1"):
            for method, path in (("POST", "/v1/members"), ("PUT", "/v1/members/2/address")):
                for field in ("peer_address", "client_address"):
                    body = {"peer_address": "h:1", "client_address": "h:2", field: address}
                    if method == "POST":
                        body["id"] = 4  # type: ignore[assignment]
                    with self.subTest(path=path, body=body):
                        answer = self.ask_json(method, path, body)
                        self.assertEqual(self.expect_error(answer, 400, "invalid_field")["field"], field)
        self.assertEqual(self.node.membership, before)

    def test_client_address_stays(self) -> None:
        """What is not said is not changed; else clients would be told of a leader without an address."""
        answer = self.ask_json("PUT", "/v1/members/2/address", {"peer_address": "10.0.1.2:7000"})
        member = answer.json["members"][1]
        self.assertEqual((member["peer_address"], member["client_address"]), ("10.0.1.2:7000", "10.0.0.2:8000"))
        answer = self.ask_json("PUT", "/v1/members/2/address", {"peer_address": "h:1", "client_address": ""})
        self.assertEqual(answer.json["members"][1]["client_address"], "10.0.0.2:8000")

    def test_promotion_is_up_to_the_leader(self) -> None:
        """A follower may not know the member yet; with ``forward=no`` it says who would."""
        self.node.leader_id = 2
        answer = self.ask("POST", "/v1/members/9/promote?forward=no")
        self.expect_error(answer, 421, "not_leader")

    def test_refusals(self) -> None:
        """A-32: unknown and used ids, a second address, the last voter: 409 with the reason."""
        self.ask("DELETE", "/v1/members/3")
        for method, path, body, reason in (
            ("DELETE", "/v1/members/9", None, "unknown_member"),
            ("POST", "/v1/members/9/promote", None, "unknown_member"),
            ("POST", "/v1/members", {"id": 2, "peer_address": "h:1"}, "duplicate"),
            ("POST", "/v1/members", {"id": 4, "peer_address": "10.0.0.2:7000"}, "duplicate"),
            ("POST", "/v1/members", {"id": 3, "peer_address": "h:1"}, "tombstoned"),
        ):
            answer = self.ask_json(method, path, body) if body else self.ask(method, path)
            attributes = self.expect_error(answer, 409, "membership_refused")
            self.assertEqual(attributes["reason"], reason)
        self.ask("DELETE", "/v1/members/2")
        attributes = self.expect_error(self.ask("DELETE", "/v1/members/1"), 409, "membership_refused")
        self.assertEqual(attributes["reason"], "empty")

    def test_bad_bodies(self) -> None:
        good = {"id": 4, "peer_address": "h:1"}
        for change, field in (
            ({"id": "4"}, "id"),
            ({"id": 0}, "id"),
            ({"id": True}, "id"),
            ({"peer_address": ""}, "peer_address"),
            ({"peer_address": "a\nb:1"}, "peer_address"),
            ({"client_address": 5}, "client_address"),
            ({"role": "observer"}, "role"),
            ({"auto_promote": 1}, "auto_promote"),
            ({"role": "voter", "wait": True}, "wait"),
            ({"weight": 1}, "weight"),
            ({"name": "node-4"}, "id"),
            ({"id": None}, "id"),
            ({"id": None, "name": "a/b"}, "name"),
        ):
            answer = self.ask_json("POST", "/v1/members", {**good, **change})
            self.assertEqual(self.expect_error(answer, 400, "invalid_field")["field"], field)
        self.assertEqual(
            self.expect_error(self.ask_json("POST", "/v1/members", {}), 400, "invalid_field")["field"], "peer_address"
        )
        self.expect_error(self.ask("DELETE", "/v1/members/x"), 400, "invalid_path")
        self.expect_error(self.ask("DELETE", "/v1/members/" + "9" * 30), 400, "invalid_path")
        self.assertEqual(len(self.node.membership.members), 3)

    def test_transfer(self) -> None:
        self.assertEqual(self.ask_json("POST", "/v1/transfer", {"target": 2}).json, {"leader_id": 2})
        self.assertEqual(self.ask("POST", "/v1/transfer").json, {"leader_id": 1})
        self.expect_error(self.ask_json("POST", "/v1/transfer", {"target": 3}), 409, "transfer_failed")
        self.expect_error(self.ask_json("POST", "/v1/transfer", {"target": "2"}), 400, "invalid_field")

    def test_snapshot(self) -> None:
        self.put(b"key", b"1")
        self.assertEqual(self.ask("POST", "/v1/snapshot").json, {"snapshot": {"term": 3, "index": 1}})
        self.assertEqual(self.node.calls[-1], ("trigger", "snapshot"))


class ErrorTests(ApiTestCase):
    def test_errors_of_the_node(self) -> None:
        """504 is for unknown outcomes alone; what is refused for certain has its own status and code."""
        for error, status in (
            (OutcomeUnknown("the reply was lost"), 504),
            (Overloaded("proposals", 10), 429),
            (NodeStopped(RuntimeError("disk")), 503),
            (DeadlineExceeded("propose", 5.0), 503),
            (MembershipRefused("in_progress", "another one"), 409),
            (PeerUnreachable("h:1", "refused", False), 502),
        ):
            self.node.failure = error
            for answer in (self.ask("PUT", "/v1/kv/key", b""), self.ask("POST", "/v3/kv/txn", b"{}", JSON)):
                attributes = self.expect_error(answer, status, error.code)
                self.assertEqual(attributes, error.attributes())
                retry = "1" if status in (429, 503) else None
                self.assertEqual(answer.header("Retry-After"), retry)

    def test_defect(self) -> None:
        """An exception that nobody expected is 500, says nothing of the inside, and is logged."""
        self.node.failure = KeyError("secret")
        for answer in (self.ask("GET", "/v1/kv/key"), self.ask("POST", "/v1/sessions")):
            self.expect_error(answer, 500, "internal")
            self.assertNotIn(b"secret", answer.body)
        self.assertEqual(len(self.flushLoggedErrors(KeyError)), 2)

    def test_unknown_paths(self) -> None:
        """A-05: JSON also where Klein would answer in HTML or not at all."""
        for path in (
            "/x",
            "/v1",
            "/v1/",
            "//v1/status",
            "/v1//status",
            "/v1/status/",
            "/v1/%ff",
            "/v1/kvs/%ff",
            "/%00",
        ):
            self.expect_error(self.ask("GET", path), 404, "not_found")

    def test_wrong_methods(self) -> None:
        for method, path, allowed in (
            ("DELETE", "/v1/status", "GET, HEAD"),
            ("GET", "/v3/kv/txn", "POST"),
            ("PUT", "/v1/members", "GET, HEAD, POST"),
            ("GET", "/v1/snapshot", "POST"),
        ):
            answer = self.ask(method, path)
            self.expect_error(answer, 405, "method_not_allowed")
            self.assertEqual(answer.header("allow"), allowed)

    def test_hostile_host(self) -> None:
        """A host that Werkzeug cannot take does not matter: nothing here depends on it."""
        for host in ("127.0.0.1:x:y", "localhost:%", "["):
            answer = self.ask("GET", "/v1/status", headers={"Host": host})
            self.assertEqual(answer.status, 200, host)


class ConnectionTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.node = FakeNode()
        self.node.hold = True
        self.site = Site(client_resource(self.node, self.node.machine))

    def send(self, request: bytes) -> StringTransport:
        channel = self.site.buildProtocol(None)
        assert channel is not None
        transport = StringTransport()
        channel.makeConnection(transport)
        channel.dataReceived(request)
        self.addCleanup(channel.connectionLost, Failure(ConnectionError()))
        self.channel = channel
        return transport

    def hang_up(self) -> None:
        self.channel.connectionLost(Failure(ConnectionError()))

    def test_client_gives_up_the_answer_alone(self) -> None:
        """A-17: a client that hangs up loses its answer; the proposal goes on, and nothing is logged."""
        for request in (
            b"PUT /v1/kv/one HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\nx",
            b"POST /v3/kv/txn HTTP/1.0\r\nContent-Type: application/json\r\nContent-Length: 2\r\n\r\n{}",
        ):
            transport = self.send(request)
            before = self.node.applied
            self.hang_up()
            self.node.release()
            self.assertEqual(self.node.applied, before + 1)
            self.assertEqual(transport.value(), b"")
        kv = self.node.machine.get(b"one")
        self.assertEqual(kv and kv.value, b"x")

    def test_head(self) -> None:
        """HEAD has the headers of GET, the length included, and no body."""
        self.node.hold = False
        self.send(b"PUT /v1/kv/one HTTP/1.1\r\nHost: localhost\r\nContent-Length: 3\r\n\r\nred")
        for path in (b"/v1/kv/one", b"/v1/status"):
            get = self.send(b"GET %s HTTP/1.0\r\n\r\n" % path).value()
            head = self.send(b"HEAD %s HTTP/1.0\r\n\r\n" % path).value()
            self.assertIn(b"Content-Length: ", head)
            without_date = [
                [line for line in each.split(b"\r\n\r\n")[0].split(b"\r\n") if not line.startswith(b"Date")]
                for each in (get, head)
            ]
            self.assertEqual(without_date[0], without_date[1])
            self.assertTrue(head.endswith(b"\r\n\r\n"))


class SiteTests(SynchronousTestCase):
    """What the listener refuses while it arrives has the same form."""

    def refused(self, request: bytes) -> tuple[bytes, Any]:
        """Sends bytes to the client listener's site; returns the status line and the JSON body."""
        clock = Clock()
        site = client_site(parse(BOOTSTRAP), clock, 10, TimeBudget(clock))
        site.serve(Resource(), lambda _: Route(1 << 20))
        wire = StringTransport()
        channel = site.buildProtocol(None)
        channel.makeConnection(wire)
        channel.dataReceived(request)
        clock.advance(60)
        channel.connectionLost(Failure(ConnectionDone()))
        head, _, body = wire.value().partition(b"\r\n\r\n")
        return head.split(b"\r\n")[0], json.loads(body)

    def test_the_limit_is_an_attribute(self) -> None:
        """A program that gets 413 can read the limit, whether the site or the node refused."""
        head = b"PUT /v1/kv/key HTTP/1.1\r\nHost: x\r\n"
        status, value = self.refused(head + b"Content-Length: 5000000\r\n\r\n")
        self.assertIn(b" 413 ", status)
        self.assertEqual(value["code"], "body_too_large")
        self.assertEqual(value["attributes"], {"size": 5_000_000, "limit": 1 << 20})
        chunk = b"80000\r\n" + b"x" * 0x80000 + b"\r\n"
        status, value = self.refused(head + b"Transfer-Encoding: chunked\r\n\r\n" + 3 * chunk)
        self.assertEqual((value["code"], value["attributes"]), ("body_too_large", {"limit": 1 << 20}))

    def test_a_head_that_is_too_long(self) -> None:
        status, value = self.refused(b"GET /v1/kv/" + b"x" * 20_000)
        self.assertIn(b" 431 ", status)
        self.assertEqual((value["code"], value["attributes"]), ("header_too_large", {}))


class ClusterTests(SynchronousTestCase):
    """The interface on real nodes, with a network in memory between them."""

    def setUp(self) -> None:
        self.cluster = self.make_cluster()
        self.leader = self.cluster.bootstrap(1, 2, 3).node_id
        self.follower = min({1, 2, 3} - {self.leader})
        self.http: dict[int, Any] = {}
        for node_id, node in self.cluster.nodes.items():
            self.http[node_id] = StubTreq(client_resource(node, node.machine, clock=self.cluster.clock))

    def make_cluster(self) -> NodeCluster:
        cluster = NodeCluster(self)
        cluster.make_machine = lambda: MemStateMachine(KeyValueMachine())
        return cluster

    def ask(self, node_id: int, method: str, path: str, body: bytes = b"", headers: Any = None) -> Answer:
        asked = self.http[node_id].request(method, "http://127.0.0.1" + path, data=body, headers=headers or JSON)
        results: list[Any] = []
        _ = asked.addBoth(results.append)

        def answered() -> bool:
            self.http[node_id].flush()
            return bool(results)

        self.cluster.until(answered)
        self.assertNotIsInstance(results[0], Failure)
        return Answer(results[0], self.successResultOf(results[0].content()))

    def test_forwarded_replies_are_unchanged(self) -> None:
        """What a follower forwards is answered as by the leader, errors of the application too."""
        get = json.dumps({"success": [{"request_range": {"key": b64(b"key")}}]}).encode()
        for number, node_id in enumerate((self.leader, self.follower)):
            put = self.ask(node_id, "PUT", "/v1/kv/key", b"value %d" % number)
            self.assertEqual((put.status, put.json["version"]), (200, number + 1))
            txn = self.ask(node_id, "POST", "/v3/kv/txn", get, JSON)
            self.assertEqual(txn.json["responses"][0]["response_range"]["kvs"][0]["value"], b64(b"value %d" % number))
            read = self.ask(node_id, "GET", "/v1/kv/key")
            self.assertEqual((read.body, read.header("X-ZLayer-Version")), (b"value %d" % number, str(number + 1)))
            self.assertEqual(int(put.header("X-ZLayer-Index") or 0), int(read.header("X-ZLayer-Index") or 0) - 1)
            deleted = self.ask(node_id, "DELETE", "/v1/kv/none")
            self.assertEqual(deleted.json["deleted"], False)

    def test_exactly_once_across_nodes(self) -> None:
        """H-82: a write of a session is done once, whichever node it is sent to, and however often."""
        session = str(self.ask(self.follower, "POST", "/v1/sessions").json["session"])
        headers = {"X-ZLayer-Session": session, "X-ZLayer-Sequence": "1"}
        bodies = {
            self.ask(node_id, "PUT", "/v1/kv/key", b"x", headers).body
            for node_id in (self.follower, self.leader, self.follower)
        }
        self.assertEqual(len(bodies), 1)
        self.assertEqual(self.ask(self.leader, "GET", "/v1/kv/key").header("X-ZLayer-Version"), "1")
        reused = self.ask(self.follower, "PUT", "/v1/kv/key", b"y", headers)
        self.assertEqual((reused.status, reused.json["code"]), (409, "session_sequence_reused"))

    def limit(self, quotas: dict[int, int]) -> None:
        """Give each node a quota."""
        nodes: Any = self.cluster.nodes
        self.patch(
            self.cluster, "check_command", lambda at, command: nodes[at].machine.check_quota(command, quotas[at])
        )

    def test_a_full_store_refuses_puts_until_keys_are_deleted(self) -> None:
        """The leader decides, whichever node is asked, and the replicas stay equal although their quotas differ."""
        lines = log_lines(self)
        self.limit(dict.fromkeys(self.cluster.nodes, 1) | {self.leader: 1000})
        keys = [f"/v1/kv/{number}" for number in range(10)]
        answers = [self.ask(self.follower, "PUT", key).status for key in keys]
        self.assertEqual(answers, [200] * 6 + [507] * 4, "even empty values take memory")
        put, delete = ({op: {"key": b64(b"0")}} for op in ("request_put", "request_delete_range"))
        hidden = json.dumps({"success": [delete], "failure": [put]}).encode()
        for node_id in (self.leader, self.follower):
            for refused in (self.ask(node_id, "PUT", keys[9]), self.ask(node_id, "POST", "/v3/kv/txn", hidden, JSON)):
                self.assertEqual((refused.json["code"], refused.json["attributes"]["limit"]), ("quota_exceeded", 1000))
            self.assertEqual(self.ask(node_id, "GET", keys[9]).status, 404)
        self.assertEqual(len([line for line in lines if "refuses writes: the store takes" in line]), 1)
        self.assertTrue(self.ask(self.follower, "DELETE", keys[1]).json["deleted"])
        self.assertEqual([self.ask(self.follower, "PUT", key).status for key in keys[8:]], [200, 507])
        self.assertEqual(
            self.ask(self.follower, "POST", "/v3/kv/txn", json.dumps({"success": [delete]}).encode()).status, 200
        )
        self.cluster.settle()
        self.assertEqual(len({self.ask(each, "GET", "/v1/status").json["store"]["digest"] for each in self.http}), 1)

    def test_the_write_that_fills_the_store_can_be_repeated(self) -> None:
        self.limit(dict.fromkeys(self.cluster.nodes, 1))
        session = str(self.ask(self.follower, "POST", "/v1/sessions").json["session"])
        for node_id, sequence, status in ((self.leader, 1, 200), (self.follower, 1, 200), (self.leader, 2, 507)):
            headers = {"X-ZLayer-Session": session, "X-ZLayer-Sequence": str(sequence)}
            self.assertEqual(self.ask(node_id, "PUT", "/v1/kv/key", b"x", headers).status, status)

    def with_clients(self, *names: str) -> list[dict[str, str]]:
        """Let the nodes ask for tokens; return the headers of each client."""
        clients = Clients()
        for name in names:
            file = self.enterContext(tempfile.NamedTemporaryFile(buffering=0))
            file.write(name.encode() * 16)
            clients.add(Client(name, dict.fromkeys(Right, (b"",))), file.name)
        for node_id, node in self.cluster.nodes.items():
            self.http[node_id] = StubTreq(client_resource(node, node.machine, self.cluster.clock, clients=clients))
        return [{**JSON, "Authorization": f"Bearer {name * 16}"} for name in names]

    def test_a_session_belongs_to_its_client(self) -> None:
        """A high sequence from another client would move the window past all of the owner's writes."""
        owner, other = self.with_clients("owner", "other")
        session = self.ask(self.follower, "POST", "/v1/sessions", b"{}", owner).json["session"]
        txn = json.dumps({"success": [{"request_delete_range": {"key": b64(b"key")}}]}).encode()
        for node_id, guess in itertools.product((self.follower, self.leader), (session, session + 1)):
            stolen = {**other, "X-ZLayer-Session": str(guess), "X-ZLayer-Sequence": "1000000"}
            for method, path, body in (
                ("PUT", "/v1/kv/key", b"x"),
                ("DELETE", "/v1/kv/key", b""),
                ("POST", "/v3/kv/txn", txn),
                ("POST", "/v3/kv/compaction", b'{"revision": 1}'),
            ):
                self.assertEqual(self.ask(node_id, method, path, body, stolen).json["code"], "session_expired")
        self.assertEqual(self.cluster.nodes[self.leader].metrics().last.index, session)
        own = {**owner, "X-ZLayer-Session": str(session), "X-ZLayer-Sequence": "1"}
        for node_id in (self.follower, self.leader):
            self.assertEqual(self.ask(node_id, "PUT", "/v1/kv/key", b"x", own).json["version"], 1)

    def test_a_session_works_at_a_node_that_has_not_heard_of_it(self) -> None:
        [owner] = self.with_clients("owner")
        link = self.cluster.address(self.leader), self.cluster.address(self.follower)
        self.cluster.network.clog(*link)
        session = self.ask(self.leader, "POST", "/v1/sessions", b"{}", owner).json["session"]
        self.cluster.clock.callLater(0.2, self.cluster.network.unclog, *link)
        own = {**owner, "X-ZLayer-Session": str(session), "X-ZLayer-Sequence": "1"}
        self.assertEqual(self.ask(self.follower, "PUT", "/v1/kv/key", b"x", own).status, 200)

    def test_members(self) -> None:
        """Asked at a follower, a fourth node becomes learner and voter, and the first one leaves."""
        self.cluster.make(4)
        body = json.dumps({"id": 4, "peer_address": "node4:7000", "client_address": "client4:8000"}).encode()
        added = self.ask(self.follower, "POST", "/v1/members", body, JSON)
        self.assertEqual((added.status, added.json["members"][3]["role"]), (200, "learner"))
        promoted = self.ask(self.follower, "POST", "/v1/members/4/promote")
        self.assertEqual((promoted.status, promoted.json["members"][3]["role"]), (200, "voter"))
        other = next(iter({1, 2, 3} - {self.leader, self.follower}))
        removed = self.ask(self.follower, "DELETE", f"/v1/members/{other}")
        self.assertEqual(sorted(each["id"] for each in removed.json["members"]), sorted({1, 2, 3, 4} - {other}))
        again = self.ask(self.follower, "DELETE", f"/v1/members/{other}")
        self.assertEqual((again.status, again.json["attributes"]["reason"]), (409, "unknown_member"))

    def test_transfer_and_snapshot(self) -> None:
        body = json.dumps({"target": self.follower}).encode()
        moved = self.ask(self.follower, "POST", "/v1/transfer", body, JSON)
        self.assertEqual((moved.status, moved.json), (200, {"leader_id": self.follower}))
        self.ask(self.follower, "PUT", "/v1/kv/key", b"x")
        snapshot = self.ask(self.follower, "POST", "/v1/snapshot")
        self.assertEqual(snapshot.status, 200)
        status = self.ask(self.follower, "GET", "/v1/status").json
        self.assertEqual(status["snapshot"], snapshot.json["snapshot"])


class FakeNodeTests(SynchronousTestCase):
    def test_fake_has_the_signatures_of_the_node(self) -> None:
        """Whatever the interface calls on the fake, the real node takes in the same way."""
        from zlayer_consensus.node import ConsensusNode

        for name, fake in inspect.getmembers(FakeNode):
            if name.startswith("_") or name == "release":
                continue
            real = getattr(ConsensusNode, name)
            self.assertEqual(isinstance(fake, property), isinstance(real, property), name)
            if callable(fake):
                # All the fake takes, the node takes in the same manner; it may take more that is optional.
                wanted, actual = (inspect.signature(each).parameters for each in (fake, real))
                for parameter in wanted.values():
                    self.assertIn(parameter.name, actual, name)
                    self.assertEqual(parameter.kind, actual[parameter.name].kind, f"{name}: {parameter.name}")
                    self.assertEqual(parameter.default, actual[parameter.name].default, f"{name}: {parameter.name}")
                for extra in set(actual) - set(wanted):
                    self.assertIsNot(actual[extra].default, inspect.Parameter.empty, f"{name}: {extra}")
