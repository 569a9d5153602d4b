"""Tests for the HTTP API for clients and administrators, mostly against a fake node."""

import inspect
import json
import time
from typing import Any

from treq.testing import StubTreq
from twisted.internet.error import ConnectionDone
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase
from twisted.web.resource import Resource

from tests.kits.config_files import BOOTSTRAP, parse
from tests.kits.web.api import JSON, ApiTestCase, ClusterApiTestCase, Response
from tests.kits.web.fake_node import FakeNode
from tests.kits.web.hosts import client_resource
from zlayer_consensus._access.admission import TimeBudget
from zlayer_consensus._http import Route
from zlayer_consensus.daemon._api._monitoring._components import Components
from zlayer_consensus.daemon._assembly import client_site
from zlayer_consensus.daemon._process._gc import CollectorStats
from zlayer_consensus.raft import Membership
from zlayer_consensus.status import DigestStatus, LoopStatus, Problem


class StatusTests(ApiTestCase):
    def test_status_reports_the_state_digest_comparison(self) -> None:
        self.node.digest = DigestStatus("kind", 128, 64, "", 2, 32, 96, 160, 16)
        expected = {"kind": "kind", "index": 128, "agreed": 64, "alarm": "", "alarms": 2}
        expected |= {"started_after": 32, "compared": 96, "hashing": 160, "differed": 16}
        self.assertEqual(self.request("GET", "/v1/status").json["digest"], expected)

    def test_problem_metric_disappears_with_the_problem(self) -> None:
        line = b'\nzconsensus_problem{kind="peer_lags",severity="warning",subject="2"} 1.0'
        self.node.problems = (Problem("peer_lags", "warning", "finds that node 2 lags", subject="2"),)
        self.assertIn(line, self.request("GET", "/metrics").body)
        self.clock.advance(1)  # the text is reused for a second
        self.node.problems = ()
        self.assertNotIn(b"\nzconsensus_problem{", self.request("GET", "/metrics").body)

    def test_status_reports_event_loop_and_garbage_collector_statistics(self) -> None:
        self.assertEqual(self.request("GET", "/v1/status").json["loop"], None)
        self.assertEqual(self.request("GET", "/v1/status").json["collector"], None)
        self.assertEqual(self.request("GET", "/v1/status").json["digest"], None)
        self.node.loop = LoopStatus(0.02, 0.1234, 0.05, 3, 0.0111)
        collector_stats = CollectorStats(time.perf_counter)
        collector_stats.full, collector_stats.longest_full, collector_stats.longest_young = 7, 0.0456, 0.0008
        self.http = StubTreq(
            client_resource(self.node, self.node.application, components=Components(collector_stats=collector_stats))
        )
        status = self.request("GET", "/v1/status").json
        expected = {
            "interval": 0.02, "longest": 0.1234, "longest_recent": 0.05, "longest_work": 0.0111, "stalls": 3,
            "own_stalls": 0,
        }  # fmt: skip
        self.assertEqual(status["loop"], expected)
        self.assertEqual(status["collector"], {"full": 7, "longest_full": 0.0456, "longest_young": 0.0008})

    def test_leader_fields_of_the_status_are_null_without_a_leader(self) -> None:
        self.node.leader_id = None
        status = self.request("GET", "/v1/status").json
        self.assertEqual((status["leader_id"], status["leader_client_address"]), (None, None))
        self.assertEqual(status["replication"], {})

    def test_health_fails_only_when_the_node_has_stopped(self) -> None:
        self.node.leader_id = None
        self.assertEqual(self.request("GET", "/health").status, 200)
        self.node.stopped_by = RuntimeError()
        self.assert_error(self.request("GET", "/health"), 503, "node_stopped")

    def test_ready_fails_with_the_reason_when_the_node_is_not_ready(self) -> None:
        self.assertEqual(self.request("GET", "/ready").status, 200)
        self.node.not_ready = "it lacks 7 entries"
        self.assert_error(self.request("GET", "/ready"), 503, "not_ready")
        self.assertEqual(self.request("GET", "/ready").json["message"], "it lacks 7 entries")
        status = self.request("GET", "/v1/status").json
        self.assertEqual((status["ready"], status["not_ready"]), (False, "it lacks 7 entries"))

    def test_health_and_ready_accept_options_requests(self) -> None:
        """HAProxy checks health with OPTIONS by default."""
        for path in ("/ready", "/health"):
            self.assertEqual(self.request("OPTIONS", path).status, 200)
        self.node.not_ready = "it lacks 7 entries"
        self.assert_error(self.request("OPTIONS", "/ready"), 503, "not_ready")

    def test_application_without_a_setup_adds_no_status_and_no_routes(self) -> None:
        self.assertEqual(self.request("GET", "/v1/status").json["application_status"], {})
        for method, path in (
            ("GET", "/v1/keys/key"),
            ("PUT", "/v1/keys/key"),
            ("GET", "/v1/keys"),
            ("POST", "/v3/keys"),
        ):
            self.assert_error(self.request(method, path), 404, "not_found")


class MemberTests(ApiTestCase):
    def roles(self, response: Response) -> dict[int, str]:
        self.assertEqual(response.status, 200, response.body)
        return {each["id"]: each["role"] for each in response.json["members"]}

    def test_member_list_gets_503_on_a_node_that_has_lost_its_data(self) -> None:
        """An empty list would make the client conclude that there are no members, instead of trying another node."""
        self.node.membership, self.node.not_ready = Membership(), "its data directory is empty"
        self.assert_error(self.request("GET", "/v1/members"), 503, "not_ready")

    def test_members_can_be_added_promoted_and_removed(self) -> None:
        body = {"id": 4, "peer_address": "10.0.0.4:7000", "client_address": "10.0.0.4:8000"}
        three = dict.fromkeys((1, 2, 3), "voter")
        self.assertEqual(self.roles(self.request("GET", "/v1/members")), three)
        response = self.request_json("POST", "/v1/members?timeout=9", {**body, "auto_promote": True, "wait": True})
        self.assertEqual(self.roles(response), {**three, 4: "learner"})
        self.assertEqual(self.node.calls[-1], ("add_learner", 4, True, True, 9.0))
        self.assertEqual(self.roles(self.request("POST", "/v1/members/4/promote")), {**three, 4: "voter"})
        self.assertEqual(self.roles(self.request("DELETE", "/v1/members/4")), three)
        body = {"id": 5, "peer_address": "10.0.0.5:7000", "role": "voter"}
        self.assertEqual(self.roles(self.request_json("POST", "/v1/members", body)), {**three, 5: "voter"})
        self.assertEqual(self.node.calls[-1], ("add_member", 5, True))
        self.request_json("POST", "/v1/members", {**body, "wait": False})
        self.assertEqual(self.node.calls[-1], ("add_member", 5, False))
        body = {"id": 6, "peer_address": "10.0.0.6:7000"}
        self.assertEqual(
            self.roles(self.request_json("POST", "/v1/members", body)), {**three, 5: "voter", 6: "learner"}
        )
        self.assertEqual(self.roles(self.request("DELETE", "/v1/members/6")), {**three, 5: "voter"})

    def test_promoting_a_voter_changes_nothing(self) -> None:
        self.assertEqual(self.roles(self.request("POST", "/v1/members/1/promote")), dict.fromkeys((1, 2, 3), "voter"))

    def test_replace_swaps_a_member_for_a_new_learner(self) -> None:
        roles = self.roles(self.request("POST", "/v1/members/3/replace"))
        self.assertEqual(roles, {1: "voter", 2: "voter", 1003: "learner"})
        self.assert_error(self.request("POST", "/v1/members/3/replace"), 409, "membership_refused")

    def test_member_removal_passes_retain_and_force_to_the_node(self) -> None:
        roles = self.roles(self.request("DELETE", "/v1/members/3?retain=yes&force=yes"))
        self.assertEqual(roles, {1: "voter", 2: "voter", 3: "learner"})
        self.assertEqual(self.node.calls[-1], ("remove_member", 3, True, True))
        self.request("DELETE", "/v1/members/2?force=no")
        self.assertEqual(self.node.calls[-1], ("remove_member", 2, False, False))

    def test_member_address_can_be_changed(self) -> None:
        body = {"peer_address": "10.0.1.2:7000", "client_address": "10.0.1.2:8000"}
        members = self.request_json("PUT", "/v1/members/2/address", body).json["members"]
        self.assertEqual((members[1]["peer_address"], members[1]["client_address"]), tuple(body.values()))
        self.assertEqual(self.node.calls[-1], ("move_member", 2, False))
        self.request_json("PUT", "/v1/members/2/address?force=yes", body)
        self.assertEqual(self.node.calls[-1], ("move_member", 2, True))
        self.assert_error(self.request_json("PUT", "/v1/members/2/address?force=1", body), 400, "invalid_option")

    def test_unusable_member_addresses_are_refused(self) -> None:
        """A typo in a committed address would cut the member off from the cluster (A-32)."""
        before = self.node.membership
        for address in ("nonsense", "h:0", "h:99999", "http://h:1", "a b:1", "0.0.0.0:80", "[::]:80", "h:1/x", ":1"):
            for method, path in (("POST", "/v1/members"), ("PUT", "/v1/members/2/address")):
                for field in ("peer_address", "client_address"):
                    body = {"peer_address": "h:1", "client_address": "h:2", field: address}
                    if method == "POST":
                        body["id"] = 4  # type: ignore[assignment]
                    with self.subTest(path=path, body=body):
                        response = self.request_json(method, path, body)
                        self.assertEqual(self.assert_error(response, 400, "invalid_field")["field"], field)
        self.assertEqual(self.node.membership, before)

    def test_address_change_without_a_client_address_keeps_the_old_one(self) -> None:
        """If the client address were cleared, clients could be referred to a leader that has no address."""
        response = self.request_json("PUT", "/v1/members/2/address", {"peer_address": "10.0.1.2:7000"})
        member = response.json["members"][1]
        self.assertEqual((member["peer_address"], member["client_address"]), ("10.0.1.2:7000", "10.0.0.2:8000"))
        response = self.request_json("PUT", "/v1/members/2/address", {"peer_address": "h:1", "client_address": ""})
        self.assertEqual(response.json["members"][1]["client_address"], "10.0.0.2:8000")

    def test_follower_responds_not_leader_to_promotion_of_an_unknown_member(self) -> None:
        """Only the leader can say that a member is unknown, because a follower may not have heard of it yet."""
        self.node.leader_id = 2
        response = self.request("POST", "/v1/members/9/promote?forward=no")
        self.assert_error(response, 421, "not_leader")

    def test_refused_membership_change_gets_409_with_the_reason(self) -> None:
        """Unknown and reused ids, a duplicate address, and removal of the last voter are all refused (A-32)."""
        self.request("DELETE", "/v1/members/3")
        for method, path, body, reason in (
            ("DELETE", "/v1/members/9", None, "unknown_member"),
            ("POST", "/v1/members/9/promote", None, "unknown_member"),
            ("POST", "/v1/members", {"id": 2, "peer_address": "h:1"}, "duplicate"),
            ("POST", "/v1/members", {"id": 4, "peer_address": "10.0.0.2:7000"}, "duplicate"),
            ("POST", "/v1/members", {"id": 3, "peer_address": "h:1"}, "tombstoned"),
        ):
            response = self.request_json(method, path, body) if body else self.request(method, path)
            attributes = self.assert_error(response, 409, "membership_refused")
            self.assertEqual(attributes["reason"], reason)
        self.request("DELETE", "/v1/members/2")
        attributes = self.assert_error(self.request("DELETE", "/v1/members/1"), 409, "membership_refused")
        self.assertEqual(attributes["reason"], "empty")

    def test_invalid_member_request_is_refused_and_names_the_field(self) -> None:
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
            ({"role": "voter", "auto_promote": True}, "auto_promote"),
            ({"weight": 1}, "weight"),
            ({"name": "node-4"}, "id"),
            ({"id": None}, "id"),
            ({"id": None, "name": "a/b"}, "name"),
        ):
            response = self.request_json("POST", "/v1/members", {**good, **change})
            self.assertEqual(self.assert_error(response, 400, "invalid_field")["field"], field)
        self.assertEqual(
            self.assert_error(self.request_json("POST", "/v1/members", {}), 400, "invalid_field")["field"],
            "peer_address",
        )
        self.assert_error(self.request("DELETE", "/v1/members/x%20y"), 400, "invalid_path")
        self.assert_error(self.request("DELETE", "/v1/members/%ff"), 400, "invalid_path")
        self.assert_error(self.request("DELETE", "/v1/members/" + "9" * 30), 400, "invalid_path")
        self.assertEqual(len(self.node.membership.members), 3)

    def test_leadership_transfer_returns_the_new_leader_or_an_error(self) -> None:
        self.assertEqual(self.request_json("POST", "/v1/transfer", {"target": 2}).json, {"leader_id": 2})
        self.assertEqual(self.request("POST", "/v1/transfer").json, {"leader_id": 1})
        self.assert_error(self.request_json("POST", "/v1/transfer", {"target": 3}), 409, "transfer_failed")
        self.assert_error(self.request_json("POST", "/v1/transfer", {"target": "2"}), 400, "invalid_field")

    def test_snapshot_request_returns_the_snapshot_position(self) -> None:
        self.successResultOf(self.node.propose_with_index(b"a command"))
        self.assertEqual(self.request("POST", "/v1/snapshot").json, {"snapshot": {"term": 3, "index": 1}})
        self.assertEqual(self.node.calls[-1], ("snapshot",))


class ErrorTests(ApiTestCase):
    def test_node_errors_map_to_their_http_statuses(self) -> None:
        """Only an unknown outcome is 504, so that clients can distinguish it from a definite refusal."""
        self.assert_node_errors_are_mapped("POST", "/v1/sessions")

    def test_unexpected_exception_is_logged_and_gives_500_without_details(self) -> None:
        self.assert_unexpected_exception_is_hidden("POST", "/v1/sessions")

    def test_unsupported_methods_get_405_with_allow_header(self) -> None:
        for method, path, allowed in (
            ("DELETE", "/v1/status", "GET, HEAD"),
            ("PUT", "/v1/members", "GET, HEAD, POST"),
            ("GET", "/v1/snapshot", "POST"),
            ("PUT", "/v1/events", "GET, HEAD, OPTIONS"),
            ("GET", "/v1/members/2/promote", "POST"),
        ):
            response = self.request(method, path)
            self.assert_error(response, 405, "method_not_allowed")
            self.assertEqual(response.header("allow"), allowed)

    def test_unknown_path_gets_a_json_404(self) -> None:
        """No path gets an error in HTML, or no response (A-05)."""
        for path in (
            "/x",
            "/v1",
            "/v1/",
            "//v1/status",
            "/v1//status",
            "/v1/status/",
            "/v1/%ff",
            "/v1/members/",
            "/v1/members//promote",
            "/v1/members/2/promote/",
            "/v1/keyss/%ff",
            "/%00",
        ):
            self.assert_error(self.request("GET", path), 404, "not_found")

    def test_malformed_host_header_is_ignored(self) -> None:
        """Routing does not depend on the host, so a malformed Host header must not make it fail."""
        for host in ("127.0.0.1:x:y", "localhost:%", "["):
            response = self.request("GET", "/v1/status", headers={"Host": host})
            self.assertEqual(response.status, 200, host)


class ListenerRefusalTests(SynchronousTestCase):
    """Requests that the listener refuses while they arrive get the API's JSON error format too."""

    def refusal(self, request: bytes) -> tuple[bytes, Any]:
        """Send bytes to the client listener's site, and return the status line and the JSON body."""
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

    def test_body_too_large_error_includes_the_limit(self) -> None:
        """A client can read the limit from the error, whether the listener or the node refused the request."""
        head = b"PUT /v1/keys/key HTTP/1.1\r\nHost: x\r\n"
        status, value = self.refusal(head + b"Content-Length: 5000000\r\n\r\n")
        self.assertIn(b" 413 ", status)
        self.assertEqual(value["code"], "body_too_large")
        self.assertEqual(value["attributes"], {"size": 5_000_000, "limit": 1 << 20})
        chunk = b"80000\r\n" + b"x" * 0x80000 + b"\r\n"
        status, value = self.refusal(head + b"Transfer-Encoding: chunked\r\n\r\n" + 3 * chunk)
        self.assertEqual((value["code"], value["attributes"]), ("body_too_large", {"limit": 1 << 20}))

    def test_oversized_request_head_gets_431_with_a_json_error(self) -> None:
        status, value = self.refusal(b"GET /v1/keys/" + b"x" * 20_000)
        self.assertIn(b" 431 ", status)
        self.assertEqual((value["code"], value["attributes"]), ("header_too_large", {}))


class FakeNodeTests(SynchronousTestCase):
    def test_fake_node_has_the_method_signatures_of_the_real_node(self) -> None:
        """The real node must accept every call that the API makes on the fake."""
        from zlayer_consensus.node import ConsensusNode, ServerInterface

        for name, fake in inspect.getmembers(FakeNode):
            if name.startswith("_") or name == "release":
                continue
            owner = ServerInterface if hasattr(ServerInterface, name) else ConsensusNode
            real = getattr(owner, name.removesuffix("_with_index"))  # which passes its options to propose
            self.assertEqual(isinstance(fake, property), isinstance(real, property), name)
            if callable(fake):
                # The node may have additional parameters, if they are optional.
                wanted, actual = (inspect.signature(each).parameters for each in (fake, real))
                for parameter in wanted.values():
                    self.assertIn(parameter.name, actual, name)
                    self.assertEqual(parameter.kind, actual[parameter.name].kind, f"{name}: {parameter.name}")
                    self.assertEqual(parameter.default, actual[parameter.name].default, f"{name}: {parameter.name}")
                for extra in set(actual) - set(wanted):
                    self.assertIsNot(actual[extra].default, inspect.Parameter.empty, f"{name}: {extra}")


class ClusterTests(ClusterApiTestCase):
    def test_membership_can_be_changed_through_a_follower(self) -> None:
        self.cluster.make(4)
        body = json.dumps({"id": 4, "peer_address": "node4:7000", "client_address": "client4:8000"}).encode()
        added = self.request(self.follower, "POST", "/v1/members", body, JSON)
        self.assertEqual((added.status, added.json["members"][3]["role"]), (200, "learner"))
        promoted = self.request(self.follower, "POST", "/v1/members/4/promote")
        self.assertEqual((promoted.status, promoted.json["members"][3]["role"]), (200, "voter"))
        other = next(iter({1, 2, 3} - {self.leader, self.follower}))
        removed = self.request(self.follower, "DELETE", f"/v1/members/{other}")
        self.assertEqual(sorted(each["id"] for each in removed.json["members"]), sorted({1, 2, 3, 4} - {other}))
        again = self.request(self.follower, "DELETE", f"/v1/members/{other}")
        self.assertEqual((again.status, again.json["attributes"]["reason"]), (409, "unknown_member"))

    def test_follower_becomes_leader_and_takes_a_snapshot_on_request(self) -> None:
        body = json.dumps({"target": self.follower}).encode()
        moved = self.request(self.follower, "POST", "/v1/transfer", body, JSON)
        self.assertEqual((moved.status, moved.json), (200, {"leader_id": self.follower}))
        self.cluster.result(self.cluster.nodes[self.follower].propose(["set", "key", "x"]))
        snapshot = self.request(self.follower, "POST", "/v1/snapshot")
        self.assertEqual(snapshot.status, 200)
        status = self.request(self.follower, "GET", "/v1/status").json
        self.assertEqual(status["snapshot"], snapshot.json["snapshot"])
