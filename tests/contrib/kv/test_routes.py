"""Tests for the store's routes of the HTTP API."""

import itertools
import json
import tempfile
from base64 import b64decode, b64encode
from typing import Any
from urllib.parse import quote

from treq.testing import StubTreq
from twisted.internet.testing import StringTransport
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase
from twisted.web.server import Site

from tests.kits.simulated_nodes.node_cluster import NodeCluster, log_lines
from tests.kits.web.api import JSON, ApiTestCase, ClusterApiTestCase, Response
from tests.kits.web.fake_node import MAX_PROPOSAL, FakeNode
from tests.kits.web.hosts import client_resource
from tests.kits.web.sessions import session_headers
from zlayer_consensus._access.rights import Principal, Right
from zlayer_consensus._config.clients import Clients
from zlayer_consensus.contrib.kv import APPLICATION, KeyValueMachine
from zlayer_consensus.contrib.kv._model import MAX_KEY_BYTES
from zlayer_consensus.storage import MemStateMachine


def b64(value: bytes) -> str:
    return b64encode(value).decode()


class StoreApiTestCase(ApiTestCase):
    application = APPLICATION

    def put(self, key: bytes, value: bytes) -> Response:
        response = self.request("PUT", "/v1/kv/" + quote(key, safe=""), value)
        self.assertEqual(response.status, 200, response.body)
        return response


class KeyTests(StoreApiTestCase):
    def test_key_can_be_put_read_and_deleted(self) -> None:
        """Responses to PUT and GET carry the key's revisions in their headers."""
        put = self.request("PUT", "/v1/kv/colour", b"red")
        self.assertEqual(put.json, {"revision": 2, "create_revision": 2, "version": 1})
        put = self.request("PUT", "/v1/kv/colour", b"blue")
        names = ("Revision", "Create-Revision", "Mod-Revision", "Version", "Index")
        self.assertEqual([put.header("X-ZLayer-" + name) for name in names], ["3", "2", "3", "2", "2"])
        got = self.request("GET", "/v1/kv/colour")
        self.assertEqual((got.status, got.body), (200, b"blue"))
        self.assertEqual(got.header("content-type"), "application/octet-stream")
        self.assertEqual([got.header("X-ZLayer-" + name) for name in names], ["3", "2", "3", "2", "2"])
        self.assertEqual(self.request("DELETE", "/v1/kv/colour").json, {"deleted": True, "revision": 4})
        gone = self.request("DELETE", "/v1/kv/colour")
        self.assertEqual((gone.status, gone.json), (200, {"deleted": False, "revision": 4}))
        missing = self.request("GET", "/v1/kv/colour")
        self.assert_error(missing, 404, "key_not_found")
        self.assertEqual(missing.header("X-ZLayer-Revision"), "4")

    def test_keys_and_values_can_be_arbitrary_bytes(self) -> None:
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
            got = self.request("GET", "/v1/kv/" + quote(key, safe=""))
            self.assertEqual((got.status, got.body), (200, bytes(range(256)) * number), key)
        page = self.request("GET", "/v1/kv")
        self.assertEqual([each["key"] for each in page.json["kvs"]], [b64(key) for key in sorted(keys)])

    def test_slash_in_a_key_need_not_be_escaped(self) -> None:
        self.put(b"a/b//c", b"1")
        self.assertEqual(self.request("GET", "/v1/kv/a/b//c").body, b"1")
        self.assertEqual(self.request("GET", "/v1/kv/a/b%2F%2Fc").body, b"1")

    def test_empty_key_is_refused(self) -> None:
        for method in ("GET", "PUT", "DELETE"):
            self.assert_error(self.request(method, "/v1/kv/"), 400, "empty_key")
        self.assertEqual(self.node.applied, 0)

    def test_key_over_the_limit_is_refused(self) -> None:
        attributes = self.assert_error(self.request("PUT", "/v1/kv/" + "x" * (MAX_KEY_BYTES + 1)), 413, "key_too_long")
        self.assertEqual(attributes["limit"], MAX_KEY_BYTES)
        self.assertEqual(self.node.applied, 0)

    def test_malformed_percent_escape_is_refused(self) -> None:
        for path in ("/v1/kv/a%", "/v1/kv/a%4", "/v1/kv/%zz"):
            self.assert_error(self.request("PUT", path, b"x"), 400, "invalid_path")

    def test_empty_value_is_stored(self) -> None:
        self.put(b"key", b"")
        got = self.request("GET", "/v1/kv/key")
        self.assertEqual((got.status, got.body), (200, b""))

    def test_value_over_the_limit_is_refused(self) -> None:
        """The 413 response to an oversized value states the limit (A-28)."""
        attributes = self.assert_error(self.request("PUT", "/v1/kv/key", bytes(5 << 20)), 413, "proposal_too_large")
        self.assertEqual(attributes["limit"], MAX_PROPOSAL)

    def test_unsupported_method_gets_405_with_allow_header(self) -> None:
        response = self.request("POST", "/v1/kv/key", b"x")
        self.assert_error(response, 405, "method_not_allowed")
        self.assertEqual(response.header("allow"), "GET, HEAD, PUT, DELETE")

    def test_get_with_revision_returns_the_earlier_value(self) -> None:
        for value in (b"1", b"2", b"3"):
            self.put(b"key", value)
        got = self.request("GET", "/v1/kv/key?revision=3")
        self.assertEqual((got.body, got.header("X-ZLayer-Revision")), (b"2", "3"))
        self.assert_error(self.request("GET", "/v1/kv/key?revision=1"), 404, "key_not_found")
        self.assert_error(self.request("GET", "/v1/kv/key?revision=9"), 400, "future_revision")


class ConsistencyTests(StoreApiTestCase):
    def test_reads_are_linearizable_by_default(self) -> None:
        self.put(b"key", b"1")
        self.node.calls.clear()
        self.request("GET", "/v1/kv/key")
        self.request("GET", "/v1/kv/key?stale=no&timeout=2.5")
        self.request("GET", "/v1/kv?stale=no")
        self.assertEqual(self.node.calls, [("read", None, None), ("read", 2.5, None), ("read", None, None)])

    def test_stale_read_succeeds_without_a_leader(self) -> None:
        self.put(b"key", b"1")
        self.node.calls.clear()
        self.node.leader_id = None
        self.assertEqual(self.request("GET", "/v1/kv/key?stale=yes").body, b"1")
        self.assertEqual(len(self.request("GET", "/v1/kv?stale=yes").json["kvs"]), 1)
        self.assertEqual(self.node.calls, [])
        self.assert_error(self.request("GET", "/v1/kv/key?stale=no"), 503, "no_leader")

    def test_stale_read_fails_on_a_stopped_node(self) -> None:
        self.node.stopped_by = RuntimeError()
        self.assert_error(self.request("GET", "/v1/kv/key?stale=yes"), 503, "node_stopped")

    def test_stale_is_the_only_option_for_the_consistency(self) -> None:
        for path in ("/v1/kv/key", "/v1/kv"):
            self.assert_error(self.request("GET", path + "?consistency=stale"), 400, "unknown_option")
            self.assert_error(self.request("GET", path + "?stale=lease"), 400, "invalid_option")
        self.assertEqual(self.node.calls, [])


class OptionTests(StoreApiTestCase):
    def test_invalid_query_option_is_refused_and_named(self) -> None:
        """Ignoring an invalid option would change the meaning of the request.

        Without ``retain``, a member is removed permanently. A prefix with a malformed escape would select other keys.
        """
        for method, path, code, field in (
            ("GET", "/v1/kv/key?stael=yes", "unknown_option", "stael"),
            ("GET", "/v1/kv/key?stale=yes&stale=yes", "invalid_option", "stale"),
            ("GET", "/v1/kv/key?stale=yes&fast", "unknown_option", "fast"),
            ("GET", "/v1/kv/key?stale=true", "invalid_option", "stale"),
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
            ("PUT", "/v1/kv/key?stale=yes", "unknown_option", "stale"),
            ("PUT", "/v1/kv/key?forward", "invalid_option", "forward"),
            ("PUT", "/v1/kv/key?once", "unknown_option", "once"),
            ("DELETE", "/v1/members/3?retain", "invalid_option", "retain"),
            ("DELETE", "/v1/members/3?force=no&retain", "invalid_option", "retain"),
        ):
            attributes = self.assert_error(self.request(method, path, b"" if method == "PUT" else None), 400, code)
            self.assertEqual(attributes["field"], field, path)
        self.assertEqual((self.node.calls, len(self.node.membership.members)), ([], 3))

    def test_timeout_must_be_a_plain_number_within_range(self) -> None:
        """Forms that only Python's ``float`` accepts, such as ``1_0`` and ``nan``, are refused."""
        for value in ("0", "nan", "1e9", "soon", "1_0", "%201", "1%0a", "0x1", "+1", "infinity"):
            response = self.request("GET", "/v1/kv/key?timeout=" + value)
            self.assertEqual(self.assert_error(response, 400, "invalid_option")["field"], "timeout", value)
        for value in ("1", "0.5", "2.", "1e2", "1E-3"):
            self.assertEqual(self.request("GET", "/v1/kv?timeout=" + value).status, 200)

    def test_empty_query_parameters_are_ignored(self) -> None:
        for query in ("?", "?&", "?&&stale=yes&"):
            self.assertEqual(self.request("GET", "/v1/kv" + query).status, 200)

    def test_timeout_option_is_passed_to_the_node(self) -> None:
        self.request("PUT", "/v1/kv/key?timeout=0.5&forward=yes", b"")
        self.assertEqual(self.node.calls, [("propose", 0, 0, 0.5, True)])


class RangeTests(StoreApiTestCase):
    def setUp(self) -> None:
        super().setUp()
        for key in (b"a", b"a/1", b"a/2", b"b", b"\xff", b"\xff\xff"):
            self.put(key, b"v" + key)

    def keys(self, query: str) -> list[str]:
        response = self.request("GET", "/v1/kv?" + query)
        self.assertEqual(response.status, 200, response.body)
        return [each["key"] for each in response.json["kvs"]]

    def test_range_without_options_returns_all_keys(self) -> None:
        page = self.request("GET", "/v1/kv").json
        self.assertEqual((page["more"], page["next"], page["revision"]), (False, None, 7))
        self.assertEqual(
            page["kvs"][1],
            {"key": b64(b"a/1"), "value": b64(b"va/1"), "create_revision": 3, "mod_revision": 3, "version": 1},
        )

    def test_prefix_start_and_end_select_the_keys(self) -> None:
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

    def test_paging_with_next_key_returns_all_keys_of_one_revision(self) -> None:
        found: list[str] = []
        start = ""
        while True:
            page = self.request("GET", f"/v1/kv?limit=2&revision=7&start={start}").json
            found += [each["key"] for each in page["kvs"]]
            self.put(b"a/3", b"later")
            if not page["more"]:
                break
            start = quote(b64decode(page["next"]))
        self.assertEqual(found, [b64(key) for key in (b"a", b"a/1", b"a/2", b"b", b"\xff", b"\xff\xff")])

    def test_page_is_limited_by_its_size_in_bytes(self) -> None:
        for key in (b"c1", b"c2", b"c3", b"c4"):
            self.put(key, bytes(600_000))
        pending = self.http.get("http://127.0.0.1/v1/kv?prefix=c")
        self.clock.advance(0)
        self.http.flush()
        page = self.successResultOf(self.successResultOf(pending).json())
        self.assertEqual((len(page["kvs"]), page["more"], b64decode(page["next"])), (2, True, b"c2\0"))

    def test_invalid_range_options_are_refused(self) -> None:
        self.assert_error(self.request("GET", "/v1/kv?end=%00"), 400, "invalid_option")
        self.assert_error(self.request("GET", "/v1/kv?prefix=a&end=b"), 400, "invalid_option")
        self.assert_error(self.request("GET", "/v1/kv?prefix=a&start=b"), 400, "invalid_option")
        self.assert_error(self.request("GET", "/v1/kv?limit=many"), 400, "invalid_option")


class JsonTests(StoreApiTestCase):
    def test_invalid_json_request_is_refused(self) -> None:
        for body in (b"{", b"[]", b"\xff", b'{"a":NaN}', b"[" * 5000, b'{"target":1,"target":1}', b"1" * 5000):
            self.assert_error(self.request("POST", "/v1/transfer", body, JSON), 400, "invalid_json")
        for headers in ({}, {"Content-Type": "text/plain"}):
            self.assert_error(self.request("POST", "/v1/transfer", b"{}", headers), 415, "unsupported_media_type")
        response = self.request("POST", "/v1/transfer", b" " * (2 << 20) + b"{}", JSON)
        self.assert_error(response, 413, "body_too_large")


class ForwardingTests(StoreApiTestCase):
    def test_follower_names_the_leader_when_forwarding_is_off(self) -> None:
        """The 421 response has the leader's client address from the membership (A-29, A-30)."""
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
            response = self.request(method, path + "?forward=no", body, JSON)
            attributes = self.assert_error(response, 421, "not_leader")
            self.assertEqual(response.header("X-Leader-Addr"), "10.0.0.2:8000")
            self.assertEqual(attributes, {"leader_id": 2, "leader_client_address": "10.0.0.2:8000"})
        self.assertEqual(self.node.applied, 0)
        self.assertEqual(self.request("GET", "/v1/kv?stale=yes&forward=no").status, 200)

    def test_write_without_a_leader_gets_503_with_retry_after(self) -> None:
        self.node.leader_id = None
        response = self.request("PUT", "/v1/kv/key?forward=no", b"x")
        self.assert_error(response, 503, "no_leader")
        self.assertEqual(response.header("X-Leader-Addr"), None)
        self.assertEqual(response.header("Retry-After"), "1")


class SessionTests(StoreApiTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.session = self.request("POST", "/v1/sessions").json

    def put_in_session(self, sequence: str, value: bytes, session: str | None = None) -> Response:
        headers = session_headers(self.session | {"session": session or self.session["session"]}, sequence)
        return self.request("PUT", "/v1/kv/key", value, headers)

    def test_retried_write_returns_the_first_result_and_is_applied_once(self) -> None:
        first = self.put_in_session("1", b"x")
        again = self.put_in_session("1", b"x")
        self.assertEqual((first.status, first.body), (again.status, again.body))
        self.assertEqual(self.request("GET", "/v1/kv/key").header("X-ZLayer-Version"), "1")

    def test_unknown_session_and_reused_sequence_number_are_refused(self) -> None:
        """A write that is refused for its session or sequence number is not applied (A-31)."""
        self.put_in_session("1", b"x")
        self.assert_error(self.put_in_session("1", b"y"), 409, "session_sequence_reused")
        self.assert_error(self.put_in_session("2", b"y", session="999"), 409, "session_expired")
        self.assertEqual(self.request("GET", "/v1/kv/key").body, b"x")

    def test_invalid_session_headers_are_refused(self) -> None:
        for given in (
            {"X-ZLayer-Session": "1"},
            {"X-ZLayer-Sequence": "1"},
            {"X-ZLayer-Session": "0", "X-ZLayer-Sequence": "1"},
            {"X-ZLayer-Session": "1", "X-ZLayer-Sequence": "-1"},
            {"X-ZLayer-Session": "one", "X-ZLayer-Sequence": "1"},
            {"X-ZLayer-Session": "1", "X-ZLayer-Sequence": "9" * 30},
        ):
            headers = given | {"X-ZLayer-Cluster": self.session["cluster_id"]}
            self.assert_error(self.request("PUT", "/v1/kv/key", b"x", headers), 400, "invalid_header")
            self.assert_error(self.request("POST", "/v3/kv/txn", b"{}", {**JSON, **headers}), 400, "invalid_header")

    def test_write_with_a_session_is_refused_unless_it_names_its_cluster(self) -> None:
        headers = session_headers(self.session)
        del headers["X-ZLayer-Cluster"]
        self.assert_error(self.request("PUT", "/v1/kv/key", b"x", headers), 400, "invalid_header")
        self.assert_error(self.request("DELETE", "/v1/kv/key", b"", headers), 400, "invalid_header")
        self.assertEqual(self.request("POST", "/v3/kv/txn", b"{}", {**JSON, **headers}).status, 400)
        self.assertEqual(self.request("GET", "/v1/kv/key").status, 404)

    def test_repeated_session_header_is_refused(self) -> None:
        """An exactly-once write must not guess which value was meant."""
        for name in ("X-ZLayer-Session", "X-ZLayer-Sequence"):
            headers: Any = session_headers(self.session)
            headers[name] = [headers[name], "1"]
            pending = self.http.request("PUT", "http://127.0.0.1/v1/kv/key", data=b"x", headers=headers)
            self.http.flush()
            raw = self.successResultOf(pending)
            response = Response(raw, self.successResultOf(raw.content()))
            self.assertEqual(self.assert_error(response, 400, "invalid_header")["field"], name)
        self.assertEqual(self.request("GET", "/v1/kv/key").status, 404)


class ConnectionTests(SynchronousTestCase):
    """Requests that are sent as raw bytes, to a fake node that can delay its results."""

    def setUp(self) -> None:
        self.node = FakeNode(APPLICATION)
        self.node.hold = True
        self.site = Site(client_resource(self.node, APPLICATION))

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

    def test_write_is_applied_even_if_the_client_disconnects_first(self) -> None:
        """A disconnect loses only the response, and no error is logged (A-17)."""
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

    def test_head_returns_the_headers_of_get_without_a_body(self) -> None:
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


class ClusterTests(ClusterApiTestCase):
    application = APPLICATION

    def make_cluster(self) -> NodeCluster:
        cluster = NodeCluster(self)
        cluster.make_machine = lambda: MemStateMachine(KeyValueMachine())
        return cluster

    def test_follower_and_leader_give_the_same_responses(self) -> None:
        get = json.dumps({"success": [{"request_range": {"key": b64(b"key")}}]}).encode()
        for number, node_id in enumerate((self.leader, self.follower)):
            put = self.request(node_id, "PUT", "/v1/kv/key", b"value %d" % number)
            self.assertEqual((put.status, put.json["version"]), (200, number + 1))
            txn = self.request(node_id, "POST", "/v3/kv/txn", get, JSON)
            self.assertEqual(txn.json["responses"][0]["response_range"]["kvs"][0]["value"], b64(b"value %d" % number))
            read = self.request(node_id, "GET", "/v1/kv/key")
            self.assertEqual((read.body, read.header("X-ZLayer-Version")), (b"value %d" % number, str(number + 1)))
            self.assertEqual(int(put.header("X-ZLayer-Index") or 0), int(read.header("X-ZLayer-Index") or 0) - 1)
            deleted = self.request(node_id, "DELETE", "/v1/kv/none")
            self.assertEqual(deleted.json["deleted"], False)

    def test_session_write_is_applied_once_across_nodes(self) -> None:
        """A client may retry a write in a session on any node, any number of times (H-82)."""
        headers = session_headers(self.request(self.follower, "POST", "/v1/sessions").json)
        bodies = {
            self.request(node_id, "PUT", "/v1/kv/key", b"x", headers).body
            for node_id in (self.follower, self.leader, self.follower)
        }
        self.assertEqual(len(bodies), 1)
        self.assertEqual(self.request(self.leader, "GET", "/v1/kv/key").header("X-ZLayer-Version"), "1")
        reused = self.request(self.follower, "PUT", "/v1/kv/key", b"y", headers)
        self.assertEqual((reused.status, reused.json["code"]), (409, "session_sequence_reused"))

    def set_quotas(self, quotas: dict[int, int]) -> None:
        """Give each node a quota."""
        nodes: Any = self.cluster.nodes
        self.patch(
            self.cluster, "check_command", lambda at, command: nodes[at].machine.check_quota(command, quotas[at])
        )

    def test_full_store_refuses_puts_until_keys_are_deleted(self) -> None:
        """Only the leader's quota is enforced, so replicas with different quotas keep the same data."""
        lines = log_lines(self)
        self.set_quotas(dict.fromkeys(self.cluster.nodes, 1) | {self.leader: 1000})
        keys = [f"/v1/kv/{number}" for number in range(10)]
        statuses = [self.request(self.follower, "PUT", key).status for key in keys]
        self.assertEqual(statuses, [200] * 6 + [507] * 4, "even empty values take memory")
        put, delete = ({op: {"key": b64(b"0")}} for op in ("request_put", "request_delete_range"))
        mixed = json.dumps({"success": [delete], "failure": [put]}).encode()
        for node_id in (self.leader, self.follower):
            for refusal in (
                self.request(node_id, "PUT", keys[9]),
                self.request(node_id, "POST", "/v3/kv/txn", mixed, JSON),
            ):
                self.assertEqual((refusal.json["code"], refusal.json["attributes"]["limit"]), ("quota_exceeded", 1000))
            self.assertEqual(self.request(node_id, "GET", keys[9]).status, 404)
        self.assertEqual(len([line for line in lines if "refuses writes: the state takes" in line]), 1)
        self.assertTrue(self.request(self.follower, "DELETE", keys[1]).json["deleted"])
        self.assertEqual([self.request(self.follower, "PUT", key).status for key in keys[8:]], [200, 507])
        self.assertEqual(
            self.request(self.follower, "POST", "/v3/kv/txn", json.dumps({"success": [delete]}).encode()).status, 200
        )
        self.cluster.settle()
        self.assertEqual(
            len(
                {
                    self.request(each, "GET", "/v1/status").json["application_status"]["store"]["digest"]
                    for each in self.http
                }
            ),
            1,
        )

    def test_retry_of_the_write_that_filled_the_store_succeeds(self) -> None:
        """The retried write has already been applied, so only a new sequence number is refused for the quota."""
        self.set_quotas(dict.fromkeys(self.cluster.nodes, 1))
        session = self.request(self.follower, "POST", "/v1/sessions").json
        for node_id, sequence, status in ((self.leader, 1, 200), (self.follower, 1, 200), (self.leader, 2, 507)):
            headers = session_headers(session, sequence)
            self.assertEqual(self.request(node_id, "PUT", "/v1/kv/key", b"x", headers).status, status)

    def with_clients(self, *names: str) -> list[dict[str, str]]:
        """Make the nodes require tokens, and return the request headers for each client."""
        clients = Clients()
        for name in names:
            file = self.enterContext(tempfile.NamedTemporaryFile(buffering=0))
            file.write(name.encode() * 16)
            clients.add(Principal(name, dict.fromkeys(Right, (b"",))), file.name)
        for node_id, node in self.cluster.nodes.items():
            self.http[node_id] = StubTreq(client_resource(node, APPLICATION, self.cluster.clock, clients=clients))
        return [{**JSON, "Authorization": f"Bearer {name * 16}"} for name in names]

    def test_session_cannot_be_used_by_another_client(self) -> None:
        """A high sequence number from another client would move the window past all of the owner's writes."""
        owner, other = self.with_clients("owner", "other")
        opened = self.request(self.follower, "POST", "/v1/sessions", b"{}", owner).json
        session = opened["session"]
        txn = json.dumps({"success": [{"request_delete_range": {"key": b64(b"key")}}]}).encode()
        for node_id, guess in itertools.product((self.follower, self.leader), (session, session + 1)):
            stolen = other | session_headers(opened | {"session": guess}, 1_000_000)
            for method, path, body in (
                ("PUT", "/v1/kv/key", b"x"),
                ("DELETE", "/v1/kv/key", b""),
                ("POST", "/v3/kv/txn", txn),
                ("POST", "/v3/kv/compaction", b'{"revision": 1}'),
            ):
                self.assertEqual(self.request(node_id, method, path, body, stolen).json["code"], "session_expired")
        self.assertEqual(self.cluster.nodes[self.leader].metrics().last.index, session)
        own = owner | session_headers(opened)
        for node_id in (self.follower, self.leader):
            self.assertEqual(self.request(node_id, "PUT", "/v1/kv/key", b"x", own).json["version"], 1)

    def test_follower_accepts_a_write_in_a_session_that_it_has_not_applied_yet(self) -> None:
        [owner] = self.with_clients("owner")
        link = self.cluster.address(self.leader), self.cluster.address(self.follower)
        self.cluster.network.clog(*link)
        session = self.request(self.leader, "POST", "/v1/sessions", b"{}", owner).json
        self.cluster.clock.callLater(0.2, self.cluster.network.unclog, *link)
        own = owner | session_headers(session)
        self.assertEqual(self.request(self.follower, "PUT", "/v1/kv/key", b"x", own).status, 200)


class StatusTests(StoreApiTestCase):
    def test_status_reports_node_store_members_and_replication(self) -> None:
        self.put(b"key", b"1")
        status = self.request("GET", "/v1/status").json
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
            "application_status": {
                "store": {
                    "revision": 2,
                    "compacted_revision": 1,
                    "keys": 1,
                    "leases": 0,
                    "watches": 0,
                    "memory_bytes": self.node.machine.memory_bytes,
                    "quota_bytes": 1 << 30,
                    "digest": self.node.machine.digest().hex(),
                }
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

    def test_get_responses_have_cache_control_no_store(self) -> None:
        self.request("PUT", "/v1/kv/a")
        for path in ("/v1/kv/a", "/v1/kv/missing", "/v1/kv?prefix=a", "/v1/status", "/ready"):
            self.assertEqual(self.request("GET", path).header("cache-control"), "no-store", path)


class ErrorTests(StoreApiTestCase):
    def test_node_errors_map_to_their_http_statuses(self) -> None:
        self.assert_node_errors_are_mapped("PUT", "/v1/kv/key", b"")
        self.assert_node_errors_are_mapped("POST", "/v3/kv/txn", b"{}")

    def test_unexpected_exception_is_logged_and_gives_500_without_details(self) -> None:
        self.assert_unexpected_exception_is_hidden("GET", "/v1/kv/key")

    def test_unsupported_methods_get_405_with_allow_header(self) -> None:
        response = self.request("GET", "/v3/kv/txn")
        self.assert_error(response, 405, "method_not_allowed")
        self.assertEqual(response.header("allow"), "POST")
