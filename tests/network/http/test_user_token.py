"""The proofs of members that share their user's secret."""

from __future__ import annotations

import os
import shutil
import tempfile
from typing import Any
from unittest import mock

from twisted.internet import reactor as _reactor
from twisted.internet.defer import Deferred
from twisted.internet.protocol import Factory, Protocol
from twisted.logger import capturedLogs
from twisted.trial.unittest import TestCase
from zope.interface import directlyProvides

from zlayer_consensus.errors import ConsensusError, PeerUnreachable
from zlayer_consensus.network import Envelope, HttpNetwork, IdentifyRequest, IRaftService, UserToken, raft_site
from zlayer_consensus.network._http import _user_token
from zlayer_consensus.network._http._proofs import request_proof
from zlayer_consensus.raft import RunId

reactor: Any = _reactor

ADDRESS = "127.0.0.1:7001"
IDENTITIES = [b"cluster", b"1:a", b"2:b"]
ENVELOPE = Envelope(b"c" * 16, 1, b"1" * 16, 2, b"2" * 16, RunId(1, b"1" * 8))
WAY_OUT = "name certificates in [tls.peer], or say insecure = true there"


def new_token() -> UserToken:
    """Return a token whose clock stands still, so that it never reads the file again merely because time has passed."""
    return UserToken(lambda: 0.0)


def proof_of(sender: UserToken, address: str = ADDRESS) -> bytes:
    return request_proof(sender.tokens()[0], "vote", IDENTITIES, sender.stamp(address.encode()))


class UserTokenTestCase(TestCase):
    def setUp(self) -> None:
        self.state = tempfile.mkdtemp()
        self.addCleanup(shutil.rmtree, self.state)
        self.enterContext(mock.patch.dict(os.environ, XDG_STATE_HOME=self.state, TMPDIR=self.state))
        self.patch(os, "fsync", lambda _: None)


class ProofTests(UserTokenTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.now = 1000
        self.patch(_user_token, "time", mock.Mock(monotonic_ns=lambda: self.now, time_ns=lambda: self.now))
        self.sender = new_token()
        self.listener = new_token()
        self.listener.has_bound([ADDRESS])

    def refusal(self, proof: bytes | None, name: str = "vote") -> str:
        return self.listener.refusal(proof, name, IDENTITIES)

    def assert_refused(self, proof: bytes | None, cause: str) -> None:
        self.assertIn(cause, self.refusal(proof))
        self.assertIn(WAY_OUT, self.refusal(proof))

    def test_proof_admits_only_its_own_kind_of_request(self) -> None:
        proof = proof_of(self.sender)
        self.assertEqual(self.refusal(proof), "")
        self.assertNotEqual(self.refusal(proof, "append"), "")

    def test_request_without_a_stamped_proof_is_refused(self) -> None:
        unstamped = request_proof(self.sender.tokens()[0], "vote", IDENTITIES)
        for proof in (None, b"", b",,,", b"\xff", unstamped):
            self.assert_refused(proof, "its user's secret")

    def test_proof_of_another_secret_is_refused(self) -> None:
        with mock.patch.dict(os.environ, XDG_STATE_HOME=f"{self.state}/other"):
            proof = proof_of(self.sender)
        self.assert_refused(proof, "its user's secret")

    def test_proof_from_before_the_listener_had_its_port_is_refused_and_cannot_be_renewed(self) -> None:
        proof = proof_of(self.sender)
        self.now = 2000
        self.listener.has_bound([ADDRESS])
        self.assert_refused(proof, "the time of the proof")
        self.assert_refused(proof.replace(b",1000,", b",2000,"), "its user's secret")

    def test_proof_from_a_clock_that_is_ahead_is_refused(self) -> None:
        self.now = 3000
        proof = proof_of(self.sender)
        self.now = 2000
        self.assert_refused(proof, "the time of the proof")

    def test_proof_from_another_boot_is_refused(self) -> None:
        self.patch(_user_token, "_boot", lambda: b"0123")
        self.assert_refused(proof_of(new_token()), "another boot")

    def test_proof_that_went_to_the_port_of_another_member_is_refused(self) -> None:
        self.assert_refused(proof_of(self.sender, "127.0.0.1:7002"), "another address")

    def test_wrong_proof_makes_a_member_read_the_file_again(self) -> None:
        self.assertEqual(self.refusal(proof_of(self.sender)), "")
        os.remove(f"{self.state}/zconsensus/secret")
        self.assertEqual(self.refusal(proof_of(new_token())), "")
        self.assertTrue(self.sender.accepts_reply(b"summary", self.listener.prove_reply(b"summary")))


class _Refuser(Protocol):
    """Responds without a proof, and keeps the connection open."""

    factory: Any

    def dataReceived(self, data: bytes) -> None:
        if b"\r\n\r\n" in data:
            self.transport.write(b"HTTP/1.1 401 Unauthorized\r\nContent-Length: 2\r\n\r\n{}")

    def connectionLost(self, reason: object = None) -> None:
        self.factory.closed.callback(None)


class ConnectionTests(UserTokenTestCase):
    timeout = 30  # an idle connection would stay for 50 s

    async def test_connection_that_has_brought_an_unproven_reply_is_closed(self) -> None:
        factory: Any = Factory.forProtocol(_Refuser)
        factory.closed = Deferred()
        port = reactor.listenTCP(0, factory, interface="127.0.0.1")
        self.addCleanup(port.stopListening)
        network = HttpNetwork(reactor, token_file=new_token())
        self.addCleanup(network.stop)

        with self.assertRaisesRegex(ConsensusError, "401"):
            await network.call(f"127.0.0.1:{port.getHost().port}", ENVELOPE, IdentifyRequest(b""), 20)
        await factory.closed

    async def test_call_that_began_just_before_the_port_was_bound_fails_as_if_the_node_were_down(self) -> None:
        """That is usual among members that start together, so neither side may report a wrong secret."""
        service = mock.Mock(spec=list(IRaftService))
        directlyProvides(service, IRaftService)
        token = new_token()
        port = reactor.listenTCP(0, raft_site(service, reactor, token_file=token), interface="127.0.0.1")
        self.addCleanup(port.stopListening)
        address = f"127.0.0.1:{port.getHost().port}"
        network = HttpNetwork(reactor, token_file=new_token())
        self.addCleanup(network.stop)

        calling = network.call(address, ENVELOPE, IdentifyRequest(b""), 20)
        token.has_bound([address])
        with capturedLogs() as events, self.assertRaisesRegex(PeerUnreachable, "503: the time of the proof"):
            await calling
        self.assertEqual([each for each in events if each["log_level"].name in ("warn", "error")], [])
        service.handle.assert_not_called()
