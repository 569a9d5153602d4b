"""The client against the HTTP interface of nodes that do what the test says, in memory and on a clock of its own."""

import json
from typing import Any
from unittest.mock import Mock, patch

from treq.testing import RequestTraversalAgent
from twisted.internet.defer import Deferred, fail
from twisted.internet.error import ConnectionDone, ConnectionLost, ConnectionRefusedError
from twisted.internet.task import Clock, deferLater
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase
from twisted.web.client import ResponseNeverReceived
from twisted.web.iweb import IAgent
from zope.interface import implementer

from tests.kits.fake_node import FakeNode
from zlayer_consensus.client import ConsensusClient, LogPosition
from zlayer_consensus.daemon._assembly import Recovering
from zlayer_consensus.daemon.api import _admin
from zlayer_consensus.daemon.api._errors import ErrorResponses
from zlayer_consensus.daemon.api._resource import client_resource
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

ONE, TWO, THREE = (f"10.0.0.{each}:8000" for each in (1, 2, 3))
TUNNEL = "127.0.0.1:9000"


@implementer(IAgent)
class Cluster:
    """Three addresses of a cluster, at each of which a request may fail in its own way.

    All of them lead to one node, which takes the id that belongs to the address: which member carries a request out
    makes no difference to the client.
    """

    def __init__(self, node: FakeNode, clock: Clock) -> None:
        self._agent = RequestTraversalAgent(client_resource(node, node.machine, clock=clock))
        self._node = node
        self.other = FakeNode()
        """A node of another cluster, which answers at the addresses in ``foreign``."""
        self.other.cluster_id = b"o" * 16
        self._other_agent = RequestTraversalAgent(client_resource(self.other, self.other.machine, clock=clock))
        self.foreign: set[str] = set()
        self.statuses = 0
        """How often the status was requested."""
        self._recovering: Any = RequestTraversalAgent(Recovering(ErrorResponses(None)))
        self.down: set[str] = set()
        self.starting: set[str] = set()
        self.silent: set[str] = set()
        self.forgetful: set[str] = set()
        """They do what they are asked, but the connection is lost before the answer arrives. The status works."""
        self.asked: list[tuple[str, str]] = []
        """Address, and method and path, of the requests that are not for the status."""

    def flush(self) -> None:
        """Deliver what is on its way, and the requests to which that leads."""
        for _ in range(4):
            self._agent.flush()
            self._recovering.flush()
            self._other_agent.flush()

    def request(self, method: bytes, uri: bytes, headers: Any = None, bodyProducer: Any = None) -> Deferred[Any]:
        """Answer as the address does."""
        address, _, target = uri.decode().removeprefix("http://").partition("/")
        if target == "v1/status":
            self.statuses += 1
        else:
            self.asked.append((address, f"{method.decode()} /{target}"))
        if address in self.starting:
            refused: Deferred[Any] = self._recovering.request(method, uri, headers, bodyProducer)
            return refused
        if address in self.down:
            return fail(ConnectionRefusedError())
        if address in self.silent:
            if bodyProducer is not None:
                bodyProducer.startProducing(Sink())
            return Deferred()
        agent = self._other_agent if address in self.foreign else self._agent
        self._node.node_id = {TWO: 2, THREE: 3}.get(address, 1)
        answer: Deferred[Any] = agent.request(method, uri, headers, bodyProducer)
        agent.flush()
        if address in self.forgetful and target != "v1/status":
            return answer.addCallback(lambda _: Failure(ResponseNeverReceived([Failure(ConnectionLost())])))
        return answer


class Sink:
    def write(self, data: bytes) -> None:
        """Drop the data."""


class ClientTestCase(SynchronousTestCase):
    def setUp(self) -> None:
        self.clock = Clock()
        self.node = FakeNode()
        self.cluster = Cluster(self.node, self.clock)
        self.client = self.make(ONE, TWO, THREE)

    def make(self, *addresses: str, **options: Any) -> ConsensusClient:
        return ConsensusClient(self.clock, addresses, agent=self.cluster, **options)

    def result(self, waiting: Deferred[Any], seconds: float = 0.0) -> Any:
        """Returns the result, which has to be there after some time."""
        self.wait(seconds)
        return self.successResultOf(waiting)

    def error(self, kind: type[ConsensusError], waiting: Deferred[Any], seconds: float = 0.0) -> Any:
        self.wait(seconds)
        return self.failureResultOf(waiting, kind).value

    def wait(self, seconds: float) -> None:
        self.cluster.flush()
        for _ in range(round(seconds / 0.05)):
            self.clock.advance(0.05)
            self.cluster.flush()

    def addresses(self) -> list[str]:
        return [address for address, _ in self.cluster.asked]


class ClusterTests(ClientTestCase):
    def test_status_and_snapshot_of_one_member(self) -> None:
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

    def test_status_of_a_later_version_is_accepted(self) -> None:
        later = {
            "id": 1,
            "cluster_id": self.node.cluster_id.hex(),
            "last": {"term": 3, "index": 7, "new": 1},
            "new": [],
        }
        self.patch(_admin, "full_status", lambda *_: later)
        self.assertEqual(self.result(self.client.status()).last, LogPosition(3, 7))

    def test_members(self) -> None:
        def ids(waiting: Deferred[Any]) -> list[tuple[int, str]]:
            return [(each.id, each.role) for each in self.result(waiting).members]

        voters = [(each, "voter") for each in (1, 2, 3)]
        self.assertEqual(ids(self.client.members()), voters)
        self.assertEqual(ids(self.client.add_member(4, "10.0.0.4:7000", wait=True)), [*voters, (4, "learner")])
        self.assertIn(("add_learner", 4, True, False, 9.7), self.node.calls)
        self.assertEqual(ids(self.client.promote_member(4)), [*voters, (4, "voter")])
        self.result(self.client.move_member(4, "10.0.0.5:7000", force=True))
        self.assertIn(("change_address", 4, True), self.node.calls)
        self.assertEqual(ids(self.client.remove_member(4, force=True)), voters)
        self.assertIn(("remove_voter", 4, False, True), self.node.calls)
        error = self.error(MembershipRefused, self.client.remove_member(9))
        self.assertEqual(error.reason, "unknown_member")

    def test_transfer(self) -> None:
        self.assertEqual(self.result(self.client.transfer(2)), 2)
        error = self.error(TransferFailed, self.client.transfer(3))
        self.assertEqual((error.target, error.reason), (3, "it lags behind"))


class FailOverTests(ClientTestCase):
    def test_leader_is_found_from_any_member(self) -> None:
        self.node.leader_id = 2
        client = self.make(THREE)
        self.cluster.down = {TWO}  # from here
        self.result(client.get(b"a"))
        self.cluster.down = set()
        self.clock.advance(11)
        self.result(client.get(b"a"))
        self.result(client.get(b"a"))
        self.assertEqual(self.addresses(), [THREE, THREE, TWO])

    def test_members_that_were_not_given_are_asked_when_one_dies(self) -> None:
        client = self.make(THREE)
        self.result(client.get(b"a"))
        self.cluster.down = {ONE, THREE}
        self.assertEqual(self.result(client.put(b"a", b"1")).version, 1)
        self.assertEqual(self.addresses()[-1], TWO)

    def test_write_whose_answer_was_lost_is_done_once(self) -> None:
        self.result(self.client.put(b"a", b"0"))
        self.cluster.forgetful = {ONE}
        self.assertEqual(self.result(self.client.put(b"a", b"1")).version, 2)
        self.assertEqual(self.addresses()[-2:], [ONE, TWO])
        self.assertEqual(self.result(self.client.get(b"a")).version, 2)

    def test_silent_member_is_given_up_and_then_avoided(self) -> None:
        self.result(self.client.get(b"a"))
        self.cluster.silent = {ONE}
        writing = self.client.put(b"a", b"1")
        self.clock.advance(2.9)
        self.assertNoResult(writing)
        self.assertEqual(self.result(writing, 0.2).version, 1)
        self.result(self.client.put(b"a", b"2"))
        self.assertEqual(self.addresses(), [ONE, ONE, TWO, TWO, TWO])

    def test_member_that_is_cut_off_from_the_others(self) -> None:
        """It still responds to clients, and calls itself the leader, but commits nothing."""
        self.result(self.client.put(b"a", b""))
        self.cluster.foreign = {ONE}
        self.cluster.other.cluster_id, self.cluster.other.failure = self.node.cluster_id, OutcomeUnknown("no quorum")
        self.node.leader_id = 2
        for version in (2, 3):
            self.assertEqual(self.result(self.client.put(b"a", b"")).version, version)
        self.assertEqual(self.addresses()[2:], [ONE, TWO, TWO])

    def test_election_is_waited_for(self) -> None:
        self.node.leader_id = None
        writing = self.client.put(b"a", b"1")
        for _ in range(40):
            self.clock.advance(0.05)
        self.assertNoResult(writing)
        self.assertLess(len(self.addresses()), 30, "the pauses grow")
        self.node.leader_id = 1
        self.assertEqual(self.result(writing, 0.5).version, 1)

    def test_read_without_a_leader(self) -> None:
        """The only member that runs waits for a leader. It has to say so before the client gives it up."""
        self.cluster.down = {TWO, THREE}

        def read_state(_read: Any, timeout: float | None = None, **_options: Any) -> Deferred[Any]:
            return deferLater(self.clock, timeout or 5.0).addCallback(lambda _: Failure(NotLeader()))

        with patch.object(self.node, "read_state", read_state):
            for seconds in (1, 7, 10):
                self.error(NotLeader, self.client.get(b"a", timeout=seconds), seconds)
                self.error(NotLeader, self.client.range(b"a", timeout=seconds), seconds)

    def test_leader_that_is_named_by_a_member_that_does_not_forward(self) -> None:
        self.node.failure = NotLeader(2)
        self.node.leader_id = 2
        reading = self.client.get(b"a")
        self.node.failure = None
        self.result(reading, 0.1)
        self.result(self.client.get(b"a"))
        self.assertEqual(self.addresses()[-1], TWO)

    def test_error_when_the_time_is_over(self) -> None:
        """It says what was wrong, and for a write whether it may have happened."""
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
        self.cluster.forgetful = {ONE, TWO, THREE}
        error = self.error(OutcomeUnknown, self.client.put(b"a", b"2"), 10)
        self.assertIn("connection", str(error).lower())
        self.assertEqual(self.result(self.client.at("10.0.0.4:8000").get(b"a")).version, 2)

    def test_change_of_the_cluster_is_not_repeated(self) -> None:
        """It has no session, so a repetition could fail because the first attempt succeeded."""
        self.cluster.forgetful = {ONE}
        self.error(OutcomeUnknown, self.client.remove_member(3))
        self.assertEqual(len(self.addresses()), 1)
        self.cluster.down = {TWO}
        self.result(self.client.remove_member(2))  # a refused connection has certainly changed nothing

    def test_overloaded_member_is_left_alone(self) -> None:
        self.node.failure = Overloaded("proposals", 10)
        reading = self.client.get(b"a")
        self.clock.advance(0.05)
        count = len(self.addresses())
        self.error(Overloaded, reading, 10)
        self.assertLessEqual(len(self.addresses()), 10 * count)

    def test_errors_that_end_a_request_at_once(self) -> None:
        self.result(self.client.put(b"a", b""))
        self.node.failure = OutOfSpace([2, 3], 5)
        self.assertEqual(self.error(OutOfSpace, self.client.put(b"a", b"")).nodes, (2, 3))
        self.node.failure = ValueError("a defect")
        self.error(InternalError, self.client.get(b"a"))
        self.assertIn("because of a defect", str(self.error(OutcomeUnknown, self.client.put(b"a", b""))))
        self.assertEqual(len(self.flushLoggedErrors(ValueError)), 2)

    def test_member_that_another_one_needs(self) -> None:
        self.node.failure = PeerUnreachable("10.0.0.2:7000", "reset", True)
        self.error(OutcomeUnknown, self.client.remove_member(3))
        self.node.failure = None

    def test_invalid_addresses(self) -> None:
        for addresses in ((), ("10.0.0.1",), ("ftp://a:1",), ("a b:1",)):
            self.assertRaises(ValueError, self.make, *addresses)
        self.assertIn("needs TLS settings", str(self.assertRaises(ValueError, self.make, "https://a:1")))
        self.assertIn("not one string", str(self.assertRaises(TypeError, ConsensusClient, self.clock, "a:1")))

    def test_node_that_closes_a_plain_connection(self) -> None:
        """That is what a node with TLS does."""
        agent = Mock(
            spec=["request"], request=lambda *_, **__: fail(ResponseNeverReceived([Failure(ConnectionDone())]))
        )
        client = ConsensusClient(self.clock, ["a:1"], agent=agent)
        self.assertIn("does the node expect TLS?", str(self.error(ClusterUnreachable, client.get(b"a"), 10)))


class OtherClusterTests(ClientTestCase):
    """The members advertise addresses at which this machine finds another cluster."""

    def setUp(self) -> None:
        super().setUp()
        self.cluster.foreign = {ONE, TWO, THREE}
        self.client = self.make(TUNNEL)

    def test_no_request_is_executed_there(self) -> None:
        self.node.leader_id = 2  # where the other cluster's node also calls itself the leader
        for version in (1, 2, 3):
            self.assertEqual(self.result(self.client.put(b"a", b"")).version, version)
        self.assertEqual(self.client.cluster_id, self.node.cluster_id.hex())
        self.cluster.down = {TUNNEL}
        for call in (
            self.client.get(b"a", stale=True),
            self.client.delete(b"a"),
            self.client.compact(1),
            self.client.remove_member(3),
            self.client.status(),
            self.client.backup(self.fail),
        ):
            error = self.error(ClusterUnreachable, call, 10)
            self.assertIn("another cluster", error.reasons[f"http://{TWO}"])
        self.error(WrongCluster, self.client.at(TWO).snapshot())
        self.assertEqual((self.cluster.other.calls, self.cluster.other.applied), ([], 0))

    def test_leader_that_a_member_names(self) -> None:
        self.node.failure, self.node.leader_id = NotLeader(2), 2
        self.error(NotLeader, self.client.put(b"a", b""), 10)
        self.assertIn(TWO, self.addresses())
        self.assertEqual(self.cluster.other.applied, 0)

    def test_only_the_given_addresses(self) -> None:
        client = self.make(TUNNEL, discover=False)
        self.result(client.put(b"a", b""))
        self.node.failure, self.node.leader_id = NotLeader(2), 2
        self.error(NotLeader, client.put(b"a", b""), 10)
        self.assertEqual((set(self.addresses()), self.cluster.statuses), ({TUNNEL}, 1))

    def test_cluster_that_is_replaced(self) -> None:
        """As by a restore. Only a new client uses the new one."""
        self.result(self.client.put(b"a", b""))
        self.cluster.foreign.add(TUNNEL)
        for _ in range(2):
            error = self.error(WrongCluster, self.client.put(b"a", b""))
            self.assertEqual(error.cluster_id, self.node.cluster_id.hex())
            self.wait(11)
        self.assertEqual(self.cluster.other.applied, 0)
        self.assertEqual(self.result(self.make(TUNNEL).put(b"a", b"")).version, 1)

    def test_id_that_is_given(self) -> None:
        client = self.make(ONE, TUNNEL, cluster_id=self.node.cluster_id.hex())
        self.result(client.put(b"a", b""))
        self.assertEqual(self.cluster.other.applied, 0)
        self.assertRaises(ValueError, self.make, ONE, cluster_id="production")

    def test_node_that_belongs_to_no_cluster(self) -> None:
        """It has no keys, and may join any cluster. Its status tells an operator so."""
        self.cluster.other.cluster_id = b""
        client = self.make(ONE)
        error = self.error(ClusterUnreachable, client.get(b"a", stale=True), 10)
        self.assertIn("belongs to no cluster yet", str(error))
        self.result(self.client.put(b"a", b""))
        self.error(ClusterUnreachable, self.client.at(ONE).get(b"a", stale=True), 10)
        self.assertEqual(self.result(self.client.at(ONE).status()).cluster_id, "")

    def test_calls_that_begin_together_ask_for_the_id_once(self) -> None:
        self.cluster.silent = {TUNNEL}
        calls = [self.client.get(b"a") for _ in range(50)]
        self.assertEqual(self.cluster.statuses, 1)
        self.cluster.silent = set()
        self.wait(4)
        self.assertEqual([self.result(each) for each in calls], [None] * 50)


class SlowClusterTests(ClientTestCase):
    def slow_down(self, seconds: float) -> None:
        """Makes each entry take so long. A node gives up at the request's timeout, by default after 5 s."""

        def slow(act: Any) -> Any:
            def slowly(*arguments: Any, timeout: float | None = None, **options: Any) -> Deferred[Any]:
                if (timeout or 5) < seconds:
                    return deferLater(self.clock, timeout or 5, Failure, OutcomeUnknown("it takes too long"))
                return deferLater(self.clock, seconds, act, *arguments, **options)

            return slowly

        for name in ("propose_with_index", "register_session"):
            self.patch(self.node, name, slow(getattr(self.node, name)))

    def test_first_write(self) -> None:
        """It needs two entries, one of them for the session."""
        self.slow_down(4)
        self.assertEqual(self.result(self.client.put(b"a", b""), 10).version, 1)

    def test_each_attempt_gets_more_time(self) -> None:
        self.result(self.client.put(b"a", b""))
        self.slow_down(8)
        self.assertEqual(self.result(self.client.put(b"a", b"", timeout=30), 30).version, 2)
        count = len(self.addresses())
        self.assertEqual(self.result(self.client.put(b"a", b""), 10).version, 3)
        self.assertEqual(len(self.addresses()), count + 1, "the client remembers")

    def test_long_request_does_not_wait_for_a_silent_member(self) -> None:
        self.result(self.client.get(b"a"))
        self.cluster.silent = {ONE}
        self.assertEqual(self.result(self.client.transfer(2, timeout=300), 4), 2)

    def test_timeout_holds(self) -> None:
        self.node.hold = True
        self.error(OutcomeUnknown, self.client.transfer(2, timeout=2), 2.05)

    def test_timeout_beyond_what_nodes_accept(self) -> None:
        self.assertEqual(self.result(self.client.transfer(2, timeout=3600)), 2)


class CloseTests(ClientTestCase):
    def close(self) -> None:
        closing = self.client.close()
        self.clock.advance(0)
        self.successResultOf(closing)

    def test_write_between_two_attempts(self) -> None:
        self.result(self.client.put(b"a", b""))
        self.cluster.down = {ONE, TWO, THREE}
        writing = self.client.put(b"a", b"")
        self.close()
        self.error(ClientClosed, writing)
        self.cluster.down = set()
        self.wait(10)
        self.assertEqual(self.result(self.make(ONE).get(b"a")).version, 1)

    def test_calls_of_all_kinds(self) -> None:
        """Only the writes that were sent may happen. No timer is left."""
        self.result(self.client.put(b"a", b""))
        self.cluster.silent = {ONE, TWO, THREE}
        writes = [self.client.put(b"a", b"") for _ in range(2000)]
        others: list[Any] = [self.client.get(b"a"), self.client.at(TWO).status(), self.client.transfer()]
        count = len(self.addresses())
        self.close()
        for each in writes[:64]:
            self.failureResultOf(each, OutcomeUnknown)
        others += [self.client.get(b"a"), self.client.put(b"a", b"")]
        for each in writes[64:] + others:
            self.failureResultOf(each, ClientClosed)
        self.assertEqual((len(self.addresses()), self.clock.getDelayedCalls()), (count, []))
        self.close()


class SessionTests(ClientTestCase):
    def test_many_writes_wait_for_the_first_session(self) -> None:
        self.node.hold = True
        writes = [self.client.put(b"k", b"%d" % each) for each in range(500)]
        self.node.hold = False
        self.node.release()
        self.wait(1)
        self.assertEqual(sorted(self.result(each).version for each in writes), list(range(1, 501)))

    def test_expired_session_is_renewed(self) -> None:
        self.result(self.client.put(b"a", b"1"))
        self.node.sessions.clear()
        self.assertEqual(self.result(self.client.put(b"a", b"2")).version, 2)
        self.assertEqual(len(self.node.sessions), 1)

    def test_session_that_expires_between_two_attempts(self) -> None:
        """The first may have done the write, so another session would do it twice."""
        self.result(self.client.put(b"a", b"1"))
        self.cluster.forgetful = {ONE, TWO, THREE}
        writing = self.client.put(b"a", b"2")
        self.cluster.forgetful = set()
        self.node.sessions.clear()
        self.assertIn("has expired", str(self.error(OutcomeUnknown, writing, 1)))
        self.assertEqual(self.result(self.client.get(b"a")).version, 2)

    def test_writes_that_begin_together_share_a_session(self) -> None:
        self.cluster.silent = {ONE}
        writing = [self.client.put(b"k%d" % each, b"") for each in range(3)]
        for each in writing:
            self.result(each, 4)
        self.assertEqual(len(self.node.sessions), 1)

    def test_wait_for_a_session_ends(self) -> None:
        self.cluster.silent = {ONE, TWO, THREE}
        writing = [self.client.put(b"k%d" % each, b"") for each in range(3)]
        for each in writing:
            self.error(ConsensusError, each, 10)

    def test_error_of_a_session_is_no_secret(self) -> None:
        self.node.failure = SessionExpired(5)
        error = self.error(SessionExpired, self.client.get(b"a"))
        self.assertEqual(error.session, 5)
        self.assertEqual(json.loads(json.dumps(error.attributes())), {"session": 5})
