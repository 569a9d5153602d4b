"""Tests for ``ApplicationClient`` against the HTTP interface of fake nodes, in memory and with a fake clock."""

import json
from typing import Any
from unittest.mock import Mock, patch

import pytest
from twisted.internet.defer import Deferred, fail
from twisted.internet.error import ConnectionDone
from twisted.internet.task import deferLater
from twisted.python.failure import Failure
from twisted.web.client import ResponseNeverReceived

from tests.kits.web.fake_cluster import ONE, THREE, TUNNEL, TWO, KeysClientTestCase
from tests.kits.web.keys_clients import KeysClient
from zlayer_consensus.daemon._api import _admin
from zlayer_consensus.errors import (
    ClientClosed,
    ClusterUnreachable,
    ConsensusError,
    InternalError,
    MembershipRefused,
    NotLeader,
    OutcomeUnknown,
    OutOfSpace,
    Overloaded,
    PeerUnreachable,
    RequestRefused,
    SessionExpired,
    TransferFailed,
    WrongCluster,
)
from zlayer_consensus.status import LogPosition


class AdministrationTests(KeysClientTestCase):
    """Tests for the calls that report status, change the membership and transfer leadership."""

    def test_client_pinned_to_one_member_sends_requests_only_there(self) -> None:
        two = self.client.at(TWO)
        self.assertEqual(self.result(two.status()).node_id, 2)
        self.assertEqual(self.error(RequestRefused, two.snapshot(3)).reason, "target_mismatch")
        status = self.result(self.client.status())
        self.assertEqual((status.node_id, status.role, status.last), (1, "leader", LogPosition(3, 0)))
        self.assertEqual({key: peer.last_contact for key, peer in status.replication.items()}, {2: 0.25, 3: None})
        self.assertEqual(status.members[1].client_address, TWO)
        self.assertEqual(self.result(two.snapshot(2)), LogPosition(3, 0))
        self.cluster.down = {TWO}
        error = self.error(ClusterUnreachable, two.status())
        self.assertEqual(list(error.reasons), [f"http://{TWO}"])
        self.assertEqual(set(self.addresses()), {TWO})

    @pytest.mark.slow
    def test_at_refuses_the_id_of_a_member_and_asks_for_its_address(self) -> None:
        self.assertRaisesRegex(TypeError, "needs the address of a member, .* not 2", self.client.at, 2)

    def test_client_ignores_unknown_fields_in_status_response(self) -> None:
        later = {
            "id": 1,
            "cluster_id": self.node.cluster_id.hex(),
            "last": {"term": 3, "index": 7, "new": 1},
            "new": [],
        }
        self.patch(_admin, "to_builtins", lambda *_: later)
        self.assertEqual(self.result(self.client.status()).last, LogPosition(3, 7))

    def test_membership_calls_reach_the_node_and_return_the_members(self) -> None:
        def ids(waiting: Deferred[Any]) -> list[tuple[int, str]]:
            return [(each.node_id, each.role) for each in self.result(waiting).members]

        voters = [(each, "voter") for each in (1, 2, 3)]
        self.assertEqual(ids(self.client.members()), voters)
        self.assertEqual(ids(self.client.add_member(4, "10.0.0.4:7000", role="learner")), [*voters, (4, "learner")])
        self.assertIn(("add_learner", 4, True, False, 299.7), self.node.calls)
        self.assertEqual(ids(self.client.promote_member(4)), [*voters, (4, "voter")])
        self.result(self.client.move_member(4, "10.0.0.5:7000", force=True))
        self.assertIn(("move_member", 4, True), self.node.calls)
        self.assertEqual(ids(self.client.remove_member(4, force=True)), voters)
        self.assertIn(("remove_member", 4, False, True), self.node.calls)
        error = self.error(MembershipRefused, self.client.remove_member(9))
        self.assertEqual(error.reason, "unknown_member")

    def test_leadership_transfer_returns_new_leader_or_raises_an_error(self) -> None:
        self.assertEqual(self.result(self.client.transfer_leadership(2)), 2)
        error = self.error(TransferFailed, self.client.transfer_leadership(3))
        self.assertEqual((error.target, error.reason), (3, "it lags behind"))


class FailOverTests(KeysClientTestCase):
    def test_client_given_only_a_follower_switches_to_the_leader_once_it_is_reachable(self) -> None:
        self.node.leader_id = 2
        client = self.make(THREE)
        self.cluster.down = {TWO}  # unreachable from this client only
        self.result(client.get(b"a"))
        self.cluster.down = set()
        self.clock.advance(11)
        self.result(client.get(b"a"))
        self.result(client.get(b"a"))
        self.assertEqual(self.addresses(), [THREE, THREE, TWO])

    @pytest.mark.slow
    def test_client_fails_over_to_discovered_members(self) -> None:
        client = self.make(THREE)
        self.result(client.get(b"a"))
        self.cluster.down = {ONE, THREE}
        self.assertEqual(self.result(client.put(b"a", b"1")), 1)
        self.assertEqual(self.addresses()[-1], TWO)

    @pytest.mark.slow
    def test_write_with_lost_response_is_applied_once(self) -> None:
        self.result(self.client.put(b"a", b"0"))
        self.cluster.losing_responses = {ONE}
        self.assertEqual(self.result(self.client.put(b"a", b"1")), 2)
        self.assertEqual(self.addresses()[-2:], [ONE, TWO])
        self.assertEqual(self.result(self.client.get(b"a")).version, 2)

    def test_unresponsive_member_is_abandoned_and_then_avoided(self) -> None:
        self.result(self.client.get(b"a"))
        self.cluster.silent = {ONE}
        writing = self.client.put(b"a", b"1")
        self.clock.advance(2.9)
        self.assertNoResult(writing)
        self.assertEqual(self.result(writing, 0.2), 1)
        self.result(self.client.put(b"a", b"2"))
        self.assertEqual(self.addresses(), [ONE, ONE, TWO, TWO, TWO])

    def test_client_fails_over_from_a_leader_that_has_no_quorum(self) -> None:
        """A leader without a quorum still responds but commits nothing, so the client must try another member."""
        self.result(self.client.put(b"a", b""))
        self.cluster.foreign = {ONE}
        self.cluster.other.cluster_id, self.cluster.other.failure = self.node.cluster_id, OutcomeUnknown("no quorum")
        self.node.leader_id = 2
        for version in (2, 3):
            self.assertEqual(self.result(self.client.put(b"a", b"")), version)
        self.assertEqual(self.addresses()[2:], [ONE, TWO, TWO])

    @pytest.mark.slow
    def test_write_is_retried_with_backoff_until_a_leader_is_elected(self) -> None:
        self.node.leader_id = None
        writing = self.client.put(b"a", b"1")
        for _ in range(40):
            self.clock.advance(0.05)
        self.assertNoResult(writing)
        self.assertLess(len(self.addresses()), 30, "the client backs off")
        self.node.leader_id = 1
        self.assertEqual(self.result(writing, 0.5), 1)

    @pytest.mark.slow
    def test_read_without_a_leader_fails_with_not_leader(self) -> None:
        """A member that waits for a leader must give up before the client's timeout, so the caller learns the cause."""
        self.cluster.down = {TWO, THREE}

        def read_index(timeout: float | None = None, **_options: Any) -> Deferred[Any]:
            return deferLater(self.clock, timeout or 5.0).addCallback(lambda _: Failure(NotLeader()))

        with patch.object(self.node, "read_index", read_index):
            for seconds in (1, 7, 10):
                self.error(NotLeader, self.client.get(b"a", timeout=seconds), seconds)
                self.error(NotLeader, self.client.scan(b"a", timeout=seconds), seconds)

    def test_client_follows_the_leader_hint_of_a_not_leader_error(self) -> None:
        self.node.failure = NotLeader(2)
        self.node.leader_id = 2
        reading = self.client.get(b"a")
        self.node.failure = None
        self.result(reading, 0.1)
        self.result(self.client.get(b"a"))
        self.assertEqual(self.addresses()[-1], TWO)

    @pytest.mark.slow
    def test_unknown_outcome_does_not_say_that_the_command_has_done_nothing(self) -> None:
        self.result(self.client.put(b"a", b"1"))
        self.node.failure = OutcomeUnknown("the leader stepped down")
        writing = self.client.put(b"a", b"2")
        self.cluster.flush()
        self.node.failure = self.node.leader_id = None
        text = str(self.error(OutcomeUnknown, writing, 11))
        self.assertIn("a repetition ended with: no leader is known", text)
        self.assertNotIn("nothing", text)

    @pytest.mark.slow
    def test_error_after_timeout_gives_the_cause_and_whether_the_write_may_have_happened(self) -> None:
        self.node.leader_id = None
        self.error(NotLeader, self.client.put(b"a", b"1"), 10)
        self.node.leader_id = 1
        self.cluster.down = {ONE, TWO, THREE}
        error = self.error(ClusterUnreachable, self.client.put(b"a", b"1", timeout=2), 2)
        self.assertIn(f"http://{TWO}: ConnectionRefusedError", str(error))
        self.cluster.starting = {TWO}
        error = self.error(ClusterUnreachable, self.client.put(b"a", b"1", timeout=2), 2)
        self.assertEqual(error.reasons[f"http://{TWO}"], "the node is recovering its data")
        self.cluster.starting = set()
        self.cluster.down = set()
        self.result(self.client.put(b"a", b"1"))
        self.cluster.losing_responses = {ONE, TWO, THREE}
        error = self.error(OutcomeUnknown, self.client.put(b"a", b"2"), 10)
        self.assertIn("connection", str(error).lower())
        self.assertEqual(self.result(self.client.at("10.0.0.4:8000").get(b"a")).version, 2)

    @pytest.mark.slow
    def test_membership_change_with_unknown_outcome_is_not_retried(self) -> None:
        """A membership change has no session, so a retry could be refused just because the first attempt succeeded."""
        self.cluster.losing_responses = {ONE}
        self.error(OutcomeUnknown, self.client.remove_member(3))
        self.assertEqual(len(self.addresses()), 1)
        self.cluster.down = {TWO}
        self.result(self.client.remove_member(2))  # a refused connection has certainly changed nothing

    @pytest.mark.slow
    def test_client_backs_off_when_members_are_overloaded(self) -> None:
        self.node.failure = Overloaded("proposals", 10)
        reading = self.client.get(b"a")
        self.clock.advance(0.05)
        count = len(self.addresses())
        self.error(Overloaded, reading, 10)
        self.assertLessEqual(len(self.addresses()), 10 * count)

    def test_out_of_space_and_internal_errors_are_not_retried(self) -> None:
        self.result(self.client.put(b"a", b""))
        self.node.failure = OutOfSpace([2, 3], 5)
        self.assertEqual(self.error(OutOfSpace, self.client.put(b"a", b"")).nodes, (2, 3))
        self.node.failure = ValueError("a defect")
        self.error(InternalError, self.client.get(b"a"))
        self.assertIn("because of a defect", str(self.error(OutcomeUnknown, self.client.put(b"a", b""))))
        self.assertEqual(len(self.flushLoggedErrors(ValueError)), 2)

    def test_membership_change_has_unknown_outcome_if_forwarding_fails(self) -> None:
        self.node.failure = PeerUnreachable("10.0.0.2:7000", "reset", True)
        self.error(OutcomeUnknown, self.client.remove_member(3))
        self.node.failure = None

    def test_constructor_refuses_invalid_addresses(self) -> None:
        for addresses in ((), ("10.0.0.1",), ("ftp://a:1",), ("a b:1",)):
            self.assertRaises(ValueError, self.make, *addresses)
        self.assertIn("needs TLS settings", str(self.assertRaises(ValueError, self.make, "https://a:1")))
        self.assertIn("not one string", str(self.assertRaises(TypeError, KeysClient, self.clock, "a:1")))

    def test_error_suggests_tls_if_the_node_closes_a_plain_connection(self) -> None:
        """A node that expects TLS closes a plain connection without a response, so missing TLS is a likely cause."""
        agent = Mock(
            spec=["request"], request=lambda *_, **__: fail(ResponseNeverReceived([Failure(ConnectionDone())]))
        )
        client = KeysClient(self.clock, ["a:1"], agent=agent)
        self.assertIn("does the node expect TLS?", str(self.error(ClusterUnreachable, client.get(b"a"), 10)))


class OtherClusterTests(KeysClientTestCase):
    """The members advertise addresses at which the client reaches a different cluster."""

    def setUp(self) -> None:
        super().setUp()
        self.cluster.foreign = {ONE, TWO, THREE}
        self.client = self.make(TUNNEL)

    @pytest.mark.slow
    def test_node_of_another_cluster_executes_none_of_the_clients_requests(self) -> None:
        self.node.leader_id = 2  # where the other cluster's node also calls itself the leader
        for version in (1, 2, 3):
            self.assertEqual(self.result(self.client.put(b"a", b"")), version)
        self.assertEqual(self.client.cluster_id, self.node.cluster_id.hex())
        self.cluster.down = {TUNNEL}
        for call in (
            self.client.get(b"a", stale=True),
            self.client.delete(b"a"),
            self.client.remove_member(3),
            self.client.status(),
            self.client.backup(self.fail),
        ):
            error = self.error(ClusterUnreachable, call, 10)
            self.assertIn("another cluster", error.reasons[f"http://{TWO}"])
        self.error(WrongCluster, self.client.at(TWO).snapshot())
        self.assertEqual((self.cluster.other.calls, self.cluster.other.applied), ([], 0))

    @pytest.mark.slow
    def test_leader_hint_does_not_redirect_a_write_to_another_cluster(self) -> None:
        self.node.failure, self.node.leader_id = NotLeader(2), 2
        self.error(NotLeader, self.client.put(b"a", b""), 10)
        self.assertIn(TWO, self.addresses())
        self.assertEqual(self.cluster.other.applied, 0)

    @pytest.mark.slow
    def test_client_without_discovery_uses_only_the_given_addresses(self) -> None:
        client = self.make(TUNNEL, discover=False)
        self.result(client.put(b"a", b""))
        self.node.failure, self.node.leader_id = NotLeader(2), 2
        self.error(NotLeader, client.put(b"a", b""), 10)
        self.assertEqual((set(self.addresses()), self.cluster.statuses), ({TUNNEL}, 1))

    @pytest.mark.slow
    def test_client_refuses_a_cluster_that_replaced_the_original(self) -> None:
        """After a restore, the same address serves a cluster with a new id. Only a new client may use that cluster."""
        self.result(self.client.put(b"a", b""))
        self.cluster.foreign.add(TUNNEL)
        for _ in range(2):
            error = self.error(WrongCluster, self.client.put(b"a", b""))
            self.assertEqual(error.cluster_id, self.node.cluster_id.hex())
            self.wait(11)
        self.assertEqual(self.cluster.other.applied, 0)
        self.assertEqual(self.result(self.make(TUNNEL).put(b"a", b"")), 1)

    def test_client_with_explicit_cluster_id_skips_addresses_of_another_cluster(self) -> None:
        client = self.make(ONE, TUNNEL, cluster_id=self.node.cluster_id.hex())
        self.result(client.put(b"a", b""))
        self.assertEqual(self.cluster.other.applied, 0)
        self.assertRaises(ValueError, self.make, ONE, cluster_id="production")

    @pytest.mark.slow
    def test_node_without_a_cluster_serves_status_but_no_reads(self) -> None:
        """A node that has not joined a cluster has no keys, so a read from it would wrongly report a key as missing."""
        self.cluster.other.cluster_id = b""
        client = self.make(ONE)
        error = self.error(ClusterUnreachable, client.get(b"a", stale=True), 10)
        self.assertIn("belongs to no cluster yet", str(error))
        self.result(self.client.put(b"a", b""))
        self.error(ClusterUnreachable, self.client.at(ONE).get(b"a", stale=True), 10)
        self.assertEqual(self.result(self.client.at(ONE).status()).cluster_id, "")

    @pytest.mark.slow
    def test_concurrent_first_calls_request_the_cluster_id_once(self) -> None:
        self.cluster.silent = {TUNNEL}
        calls = [self.client.get(b"a") for _ in range(50)]
        self.assertEqual(self.cluster.statuses, 1)
        self.cluster.silent = set()
        self.wait(4)
        self.assertEqual([self.result(each) for each in calls], [None] * 50)


class SlowClusterTests(KeysClientTestCase):
    def slow_down(self, seconds: float) -> None:
        """Makes each entry take ``seconds``. A node gives up at the request's timeout, by default after 5 s."""

        def slow(act: Any) -> Any:
            def slowly(*arguments: Any, timeout: float | None = None, **options: Any) -> Deferred[Any]:
                if (timeout or 5) < seconds:
                    return deferLater(self.clock, timeout or 5, Failure, OutcomeUnknown("it takes too long"))
                return deferLater(self.clock, seconds, act, *arguments, **options)

            return slowly

        for name in ("propose_with_index", "register_session"):
            self.patch(self.node, name, slow(getattr(self.node, name)))

    @pytest.mark.slow
    def test_first_write_succeeds_on_a_slow_cluster(self) -> None:
        """The first write needs two log entries, because it also registers the session."""
        self.slow_down(4)
        self.assertEqual(self.result(self.client.put(b"a", b""), 10), 1)

    @pytest.mark.slow
    def test_each_retry_gets_a_longer_timeout(self) -> None:
        self.result(self.client.put(b"a", b""))
        self.slow_down(8)
        self.assertEqual(self.result(self.client.put(b"a", b"", timeout=30), 30), 2)
        count = len(self.addresses())
        self.assertEqual(self.result(self.client.put(b"a", b""), 10), 3)
        self.assertEqual(len(self.addresses()), count + 1, "the client keeps the longer timeout")

    @pytest.mark.slow
    def test_call_with_long_timeout_fails_over_early_from_unresponsive_member(self) -> None:
        self.result(self.client.get(b"a"))
        self.cluster.silent = {ONE}
        self.assertEqual(self.result(self.client.transfer_leadership(2, timeout=300), 4), 2)

    @pytest.mark.slow
    def test_leadership_transfer_that_hangs_fails_at_its_timeout(self) -> None:
        self.node.hold = True
        self.error(OutcomeUnknown, self.client.transfer_leadership(2, timeout=2), 2.05)

    def test_call_succeeds_if_its_timeout_exceeds_the_maximum_that_nodes_accept(self) -> None:
        self.assertEqual(self.result(self.client.transfer_leadership(2, timeout=3600)), 2)


class CloseTests(KeysClientTestCase):
    def close(self) -> None:
        closing = self.client.close()
        self.clock.advance(0)
        self.successResultOf(closing)

    @pytest.mark.slow
    def test_close_stops_a_write_that_waits_to_be_retried(self) -> None:
        self.result(self.client.put(b"a", b""))
        self.cluster.down = {ONE, TWO, THREE}
        writing = self.client.put(b"a", b"")
        self.close()
        self.error(ClientClosed, writing)
        self.cluster.down = set()
        self.wait(10)
        self.assertEqual(self.result(self.make(ONE).get(b"a")).version, 1)

    @pytest.mark.slow
    def test_close_fails_all_pending_calls_and_leaves_no_timer(self) -> None:
        """Only the writes that were already sent have an unknown outcome."""
        self.result(self.client.put(b"a", b""))
        self.cluster.silent = {ONE, TWO, THREE}
        writes = [self.client.put(b"a", b"") for _ in range(2000)]
        others: list[Any] = [self.client.get(b"a"), self.client.at(TWO).status(), self.client.transfer_leadership()]
        count = len(self.addresses())
        self.close()
        for each in writes[:64]:
            self.failureResultOf(each, OutcomeUnknown)
        others += [self.client.get(b"a"), self.client.put(b"a", b"")]
        for each in writes[64:] + others:
            self.failureResultOf(each, ClientClosed)
        self.assertEqual((len(self.addresses()), self.clock.getDelayedCalls()), (count, []))
        self.close()


class SessionTests(KeysClientTestCase):
    @pytest.mark.slow
    def test_writes_queued_during_session_registration_are_all_applied(self) -> None:
        self.node.hold = True
        writes = [self.client.put(b"k", b"%d" % each) for each in range(500)]
        self.node.hold = False
        self.node.release()
        self.wait(1)
        self.assertEqual(sorted(self.result(each) for each in writes), list(range(1, 501)))

    @pytest.mark.slow
    def test_write_registers_a_new_session_if_the_old_one_has_expired(self) -> None:
        self.result(self.client.put(b"a", b"1"))
        self.node.sessions.clear()
        self.assertEqual(self.result(self.client.put(b"a", b"2")), 2)
        self.assertEqual(len(self.node.sessions), 1)

    @pytest.mark.slow
    def test_write_has_unknown_outcome_if_its_session_expires_between_attempts(self) -> None:
        """The first attempt may have been applied, so a retry in a new session could apply the write twice."""
        self.result(self.client.put(b"a", b"1"))
        self.cluster.losing_responses = {ONE, TWO, THREE}
        writing = self.client.put(b"a", b"2")
        self.cluster.losing_responses = set()
        self.node.sessions.clear()
        self.assertIn("has expired", str(self.error(OutcomeUnknown, writing, 1)))
        self.assertEqual(self.result(self.client.get(b"a")).version, 2)

    @pytest.mark.slow
    def test_concurrent_first_writes_share_a_session(self) -> None:
        self.cluster.silent = {ONE}
        writing = [self.client.put(b"k%d" % each, b"") for each in range(3)]
        for each in writing:
            self.result(each, 4)
        self.assertEqual(len(self.node.sessions), 1)

    @pytest.mark.slow
    def test_writes_waiting_for_a_session_fail_at_their_timeout(self) -> None:
        self.cluster.silent = {ONE, TWO, THREE}
        writing = [self.client.put(b"k%d" % each, b"") for each in range(3)]
        for each in writing:
            self.error(ConsensusError, each, 10)

    def test_session_expired_error_carries_the_session_id(self) -> None:
        self.node.failure = SessionExpired(5)
        error = self.error(SessionExpired, self.client.get(b"a"))
        self.assertEqual(error.session, 5)
        self.assertEqual(json.loads(json.dumps(error.attributes())), {"session": 5})
