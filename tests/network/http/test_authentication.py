"""Who may call the Raft routes: a member with its certificate or with the token, and others only if that is chosen."""

from __future__ import annotations

import errno
import hmac
import socket
import tempfile
from pathlib import Path
from select import select
from typing import Any
from unittest import mock

from treq.client import HTTPClient
from twisted.internet import reactor as _reactor
from twisted.internet import ssl, tcp
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock, deferLater
from twisted.protocols.policies import WrappingFactory
from twisted.protocols.tls import TLSMemoryBIOFactory
from twisted.trial.unittest import TestCase
from twisted.web.client import Agent
from twisted.web.resource import Resource
from twisted.web.server import Site

from tests.kits.network import pki
from tests.kits.simulated_nodes.node_cluster import log_lines
from tests.network.http._helpers import GRANTED, FakeNode, Peer, http_response
from zlayer_consensus.errors import ConfigError, InvalidMessage, NodeRemoved, PeerRefused, PeerUnreachable
from zlayer_consensus.network import (
    HttpNetwork,
    IdentifyRequest,
    StreamNetwork,
    raft_service_resource,
    raft_site,
    request_limits,
)
from zlayer_consensus.network._http._headers import identity_headers
from zlayer_consensus.network._http._proofs import summary_of_reply
from zlayer_consensus.network._http._token import PeerToken
from zlayer_consensus.raft import LogId, VoteRequest
from zlayer_consensus.testing._contracts._log_store import refused
from zlayer_consensus.testing._contracts._network import ENVELOPE, REPLIES
from zlayer_consensus.tls import ClientTls, PeerTls

reactor: Any = _reactor

OLD, NEW = "correct-horse-battery-staple", "another-horse-battery-staple"
VOTE = VoteRequest(5, LogId(1, 1), 3)
IDENTITIES = dict(identity_headers(ENVELOPE))
VOTE_PROOF = hmac.digest(OLD.encode(), b"\n".join([b"request", b"vote", *IDENTITIES.values()]), "sha256").hex().encode()
IDENTITY = REPLIES["identify"]


class AuthenticationCase(TestCase):
    timeout = 30

    def setUp(self) -> None:
        temporary = tempfile.TemporaryDirectory()
        self.addCleanup(temporary.cleanup)
        self.directory = Path(temporary.name)
        self.clock, self.node = Clock(), FakeNode()
        self.lines = log_lines(self)
        self.file = self.token_file("server", OLD)
        self.authority = pki.issue("ca", None)

    def token_file(self, name: str, *tokens: str) -> Path:
        path = self.directory / name
        path.touch(0o600)
        path.write_text("".join(f"{each}\n" for each in tokens))
        return path

    def certificate(self, name: str) -> tuple[str, str, str]:
        return pki.write(self.directory / name, [pki.issue(name, self.authority)], [self.authority])

    def site(self, **options: Any) -> Site:
        root = Resource()
        root.putChild(b"raft", raft_service_resource(self.node, clock=self.clock, **options))
        return Site(root, timeout=None)

    def with_own_tls(self, site: Site) -> TLSMemoryBIOFactory:
        """Serve a site with an ordinary certificate for ``localhost``."""
        certificate, key, _ = self.certificate("node-web")
        own = ssl.PrivateCertificate.loadPEM(Path(key).read_text() + Path(certificate).read_text())
        return TLSMemoryBIOFactory(own.options(), False, site)

    def listen(self, factory: Any, host: str = "127.0.0.1") -> str:
        counted = WrappingFactory(factory)
        port = reactor.listenTCP(0, counted, interface="127.0.0.1")

        async def close() -> None:
            await port.stopListening()
            for each in list(counted.protocols):
                each.transport.abortConnection()
            while counted.protocols:
                await deferLater(reactor, 0.001)

        self.addCleanup(lambda: Deferred.fromCoroutine(close()))
        return f"{host}:{port.getHost().port}"

    def network(self, *tokens: str, kind: type[HttpNetwork] = HttpNetwork, **options: Any) -> HttpNetwork:
        file = self.token_file("client", *tokens) if tokens else None
        network = kind(reactor, clock=self.clock, token_file=file, **options)
        self.addCleanup(network.stop)
        return network

    async def assert_served(self, network: HttpNetwork, address: str) -> None:
        self.assertEqual(await network.call(address, ENVELOPE, VOTE, 1000), GRANTED)

    async def assert_refused(self, network: HttpNetwork, address: str) -> str:
        before = len(self.node.asked)
        error = await refused(self, PeerRefused, network.call(address, ENVELOPE, VOTE, 1000))
        self.assertIn("responded with 401", str(error))
        self.assertEqual(len(self.node.asked), before)
        return str(error)


class RouteTests(AuthenticationCase):
    async def test_every_route_refuses_a_caller_without_credentials(self) -> None:
        headers: Any = {"X-Forwarded-For": "127.0.0.1", "X-Forwarded-Proto": "https", "X-SSL-Client-Verify": "SUCCESS"}
        for file in (None, self.file):
            for site in (self.site(token_file=file), raft_site(self.node, self.clock, token_file=file)):
                address = self.listen(site)
                for method, name in [*(("POST", each) for each in request_limits()), ("GET", "stream")]:
                    url = f"http://{address}/raft/{name}"
                    response: Any = await HTTPClient(Agent(reactor)).request(method, url, headers=headers)
                    await response.content()
                    self.assertEqual(response.code, 401, name)
                    self.assertEqual(response.headers.getRawHeaders("WWW-Authenticate"), ["ZLayer-Proof"])
        self.assertEqual(self.node.asked, [])

    async def test_both_sides_learn_the_remedy_and_the_log_is_limited(self) -> None:
        network = self.network()
        sites = {"give the same token_file": self.site(), "network a token_file": self.site(token_file=self.file)}
        for remedy, site in sites.items():
            address = self.listen(site)
            for _ in range(20):
                self.assertIn(remedy, await self.assert_refused(network, address))
            self.assertEqual(sum(remedy in line for line in self.lines), 1)

    async def test_token_is_served_and_another_one_is_not(self) -> None:
        address = self.listen(self.site(token_file=self.file))
        await self.assert_served(self.network(OLD), address)
        for wrong in (NEW, OLD[:-1], OLD + "x"):
            self.assertNotIn(wrong, await self.assert_refused(self.network(wrong), address))
        self.assertNotIn("battery", "".join(self.lines))

    async def test_insecure_site_serves_everybody_and_reports_who_lacks_the_token(self) -> None:
        address = self.listen(self.site(token_file=self.file, insecure=True))
        await self.assert_served(self.network(OLD), address)
        self.assertFalse([line for line in self.lines if "insecure" in line])
        await self.assert_served(self.network(), address)
        self.assertTrue([line for line in self.lines if "is served only because of insecure=True" in line])

    async def test_certificate_opens_the_port_with_tls_but_not_a_plain_one_of_the_same_site(self) -> None:
        site = self.site(token_file=self.file)
        secure, plain = self.listen(PeerTls(*self.certificate("node-2")).listen(site, reactor)), self.listen(site)
        await self.assert_served(self.network(OLD, tls=PeerTls(*self.certificate("node-1"))), secure)
        self.assertEqual(self.node.asked[0][0].sender_name, "node-1")  # the node checks it, also beside the token
        await self.assert_refused(self.network(), plain)

    async def test_site_with_its_own_tls_serves_the_token(self) -> None:
        address = self.listen(self.with_own_tls(self.site(token_file=self.file)), "localhost")
        tls = ClientTls(self.certificate("node-1")[2])
        await self.assert_served(self.network(OLD, tls=tls), address)
        self.assertIsNone(self.node.asked[0][0].sender_name)
        await self.assert_refused(self.network(tls=tls), address)


class SendingTests(AuthenticationCase):
    async def test_request_with_tls_is_sent_before_the_turn_ends(self) -> None:
        """If a heartbeat waited for later turns, it would time out at a leader whose turns are slow."""
        address = self.listen(self.with_own_tls(self.site(token_file=self.file)), "localhost")
        network = self.network(OLD, tls=ClientTls(self.certificate("node-1")[2]))
        await network.call(address, ENVELOPE, VOTE, 1000)
        await deferLater(reactor, 0)  # the connection returns to the pool
        call = network.call(address, ENVELOPE, VOTE, 1000)
        [server] = [each for each in reactor.getReaders() if isinstance(each, tcp.Server)]
        self.assertTrue(select([server], [], [], 10)[0])
        self.assertEqual(await call, GRANTED)

    async def test_server_certificate_has_to_name_the_host_of_the_address(self) -> None:
        address = self.listen(self.with_own_tls(self.site(token_file=self.file)))
        for tls, reason in ((ClientTls(self.certificate("node-1")[2]), "is not for 127.0.0.1"), (ClientTls(), "")):
            call = self.network(OLD, tls=tls).call(address, ENVELOPE, VOTE, 1000)
            error = await refused(self, PeerUnreachable, call)
            self.assertIn(reason, error.reason)
            self.assertFalse(error.sent)

    async def test_token_goes_to_another_machine_without_tls_only_on_a_private_network(self) -> None:
        address = self.listen(self.site(token_file=self.file))
        with mock.patch("zlayer_consensus.network._http._client.is_loopback", return_value=False):
            for kind in (HttpNetwork, StreamNetwork):
                call = self.network(OLD, kind=kind).call(address, ENVELOPE, VOTE, 1000)
                error = await refused(self, PeerUnreachable, call)
                self.assertIn("private_network=True", error.reason)
                self.assertFalse(error.sent)
            await self.assert_served(self.network(OLD, private_network=True), address)

    async def test_token_goes_to_a_name_below_localhost_only_if_all_its_addresses_are_loopback(self) -> None:
        address = self.listen(self.site(token_file=self.file), "db.localhost")
        near, far = [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (each, 0)) for each in ("127.0.0.1", "192.0.2.1")]
        for kind in (HttpNetwork, StreamNetwork):
            with mock.patch("socket.getaddrinfo", return_value=[near, far]):
                call = self.network(OLD, kind=kind).call(address, ENVELOPE, VOTE, 1000)
                error = await refused(self, PeerUnreachable, call)
            self.assertIn("192.0.2.1 is no loopback address", error.reason)
            self.assertFalse(error.sent)
        with mock.patch("socket.getaddrinfo", return_value=[near]):
            await self.assert_served(self.network(OLD), address)

    async def test_redirect_is_not_followed(self) -> None:
        elsewhere = Peer(http_response(b""))
        location = f"Location: http://{self.listen(elsewhere)}/raft/vote".encode()
        address = self.listen(Peer(http_response(b"", b"307 Temporary Redirect", location)))
        await refused(self, PeerUnreachable, self.network(OLD).call(address, ENVELOPE, VOTE, 1000))
        self.assertEqual(elsewhere.received, 0)

    async def test_size_limit_of_a_proxy_is_named(self) -> None:
        address = self.listen(Peer(http_response(b"<html>", b"413 Request Entity Too Large")))
        error = await refused(self, InvalidMessage, self.network().call(address, ENVELOPE, VOTE, 1000))
        self.assertIn("a proxy in front of it limits the size of requests, and has to allow 17 MiB", str(error))


class ProofTests(AuthenticationCase):
    async def status_of(self, address: str, name: str, headers: Any) -> int:
        response: Any = await HTTPClient(Agent(reactor)).post(f"http://{address}/raft/{name}", b"", headers=headers)
        await response.content()
        return int(response.code)

    async def identify(self, network: HttpNetwork, address: str) -> Any:
        self.node.reply = IDENTITY
        return await network.call(address, ENVELOPE, IdentifyRequest(b""), 1000)

    async def assert_unproven(self, network: HttpNetwork, address: str) -> None:
        error = await refused(self, PeerUnreachable, Deferred.fromCoroutine(self.identify(network, address)))
        self.assertIn("no proof of the members' token", error.reason)

    async def test_request_has_the_documented_proof_and_not_the_token(self) -> None:
        peer = Peer(http_response(b"", b"503 Service Unavailable"))
        await refused(self, PeerUnreachable, self.network(OLD, NEW).call(self.listen(peer), ENVELOPE, VOTE, 1000))
        [head] = peer.requests
        self.assertNotIn(b"battery", head)
        self.assertIn(b"x-zlayer-proof: " + VOTE_PROOF, head.lower())

    async def test_proof_admits_only_its_rpc_cluster_sender_and_target(self) -> None:
        address = self.listen(self.site(token_file=self.file))
        headers = {**IDENTITIES, b"X-ZLayer-Proof": VOTE_PROOF}
        self.assertEqual(await self.status_of(address, "vote", headers), 415)  # the next check
        for name in {*request_limits(), "stream"} - {"vote"}:
            self.assertEqual(await self.status_of(address, name, headers), 401, name)
        for header, value in IDENTITIES.items():
            self.assertEqual(await self.status_of(address, "vote", {**headers, header: b"9" + value}), 401, header)

    async def test_token_itself_admits_nobody(self) -> None:
        address = self.listen(self.site(token_file=self.file))
        for header, value in (("Authorization", f"Bearer {OLD}"), ("X-ZLayer-Proof", OLD)):
            self.assertEqual(await self.status_of(address, "vote", {**IDENTITIES, header: value}), 401)

    async def test_reply_to_identify_needs_a_proof_of_a_token_that_the_caller_has(self) -> None:
        address = self.listen(self.site(token_file=self.token_file("server", NEW, OLD), insecure=True))
        for token in (OLD, NEW):
            self.assertEqual(await self.identify(self.network(token), address), IDENTITY)
        asking = Deferred.fromCoroutine(self.identify(self.network(OLD + "x"), address))
        error = await refused(self, PeerUnreachable, asking)
        self.assertIn("the proof in its reply is wrong", error.reason)
        await self.assert_unproven(self.network(OLD), self.listen(self.site(insecure=True)))

    async def test_proof_of_a_reply_holds_for_no_other_request_or_reply(self) -> None:
        token = PeerToken(self.file, self.clock.seconds)
        parts = {"asked_with": VOTE_PROOF, "status": 200, "body": b"c", "request": b"ab"}
        proofs = token.prove_reply(summary_of_reply(**parts))
        self.assertTrue(token.accepts_reply(summary_of_reply(**parts), proofs))
        others = [{"asked_with": b"0" * 64}, {"status": 410}, {"body": b"x"}, {"request": b"a", "body": b"bc"}]
        for other in others:
            self.assertFalse(token.accepts_reply(summary_of_reply(**parts | other), proofs))

    async def test_refusal_of_a_node_counts_only_with_its_proof(self) -> None:
        proving, other = self.listen(raft_site(self.node, self.clock, token_file=self.file)), self.site(insecure=True)
        network, stranger = self.network(OLD), self.listen(other)
        for attribute in ("reply", "refusal"):  # after the body is read, and before
            setattr(self.node, attribute, NodeRemoved(ENVELOPE.sender_id))
            for request in (VOTE, IdentifyRequest(b"")):
                await refused(self, NodeRemoved, network.call(proving, ENVELOPE, request, 1000))
                error = await refused(self, PeerUnreachable, network.call(stranger, ENVELOPE, request, 1000))
                self.assertIn("410", error.reason)

    async def test_stream_opens_only_if_the_response_has_a_proof(self) -> None:
        self.token_file("server", NEW)
        address = self.listen(raft_site(self.node, self.clock, token_file=self.file, insecure=True))
        network = self.network(OLD, kind=StreamNetwork)
        opening = Deferred.fromCoroutine(network._pool.open(address, "control", ENVELOPE))
        await self.assertFailure(opening, ConnectionError)

        self.token_file("server", NEW, OLD)
        self.clock.advance(2)
        await network._pool.open(address, "control", ENVELOPE)

    async def test_only_a_members_certificate_spares_a_reply_its_proof(self) -> None:
        address = self.listen(PeerTls(*self.certificate("node-2")).listen(self.site(), reactor))
        network = self.network(OLD, tls=PeerTls(*self.certificate("node-1")))
        self.assertEqual(await self.identify(network, address), IDENTITY)

        address = self.listen(self.with_own_tls(self.site(insecure=True)), "localhost")
        await self.assert_unproven(self.network(OLD, tls=ClientTls(self.certificate("node-1")[2])), address)


class TokenFileTests(AuthenticationCase):
    async def test_first_line_is_proven_and_every_line_is_accepted(self) -> None:
        address, network = self.listen(self.site(token_file=self.file)), self.network(NEW, OLD)
        await self.assert_refused(network, address)
        self.token_file("server", OLD, NEW)
        self.clock.advance(1)
        await self.assert_served(network, address)
        self.token_file("server", OLD)
        self.token_file("client", OLD, NEW)
        self.clock.advance(1)
        await self.assert_served(network, address)

    async def test_file_that_becomes_unusable_accepts_no_token_until_it_is_corrected(self) -> None:
        address, network = self.listen(self.site(token_file=self.file)), self.network(OLD)
        for damage in (self.file.unlink, lambda: self.file.write_text(""), lambda: self.file.chmod(0o644)):
            damage()
            for _ in range(3):
                self.clock.advance(1)
                await self.assert_refused(network, address)
            self.token_file("server", OLD).chmod(0o600)
            self.clock.advance(1)
            await self.assert_served(network, address)
        self.assertEqual(sum("neither proves nor accepts" in line for line in self.lines), 3)

    async def test_file_that_cannot_be_opened_withdraws_the_token_only_if_it_has_changed(self) -> None:
        address, network = self.listen(self.site(token_file=self.file)), self.network(OLD)
        with mock.patch("zlayer_consensus.tls._files.open", side_effect=OSError(errno.EMFILE, "no more"), create=True):
            self.clock.advance(1)
            await self.assert_served(network, address)
            self.file.chmod(0o640)
            self.clock.advance(1)
            await self.assert_refused(network, address)
        self.clock.advance(1)
        await self.assert_served(network, address)

    def test_unusable_file_is_refused_at_once_and_no_token_is_shown(self) -> None:
        for file in (OLD, self.token_file("empty"), self.token_file("three", OLD, NEW, OLD), f"env:{OLD}"):
            for make in (self.site, lambda **options: HttpNetwork(reactor, **options)):
                error = self.assertRaises(ConfigError, make, token_file=file)
                self.assertEqual(error.field, "token_file")
                self.assertNotIn("battery", f"{error} {error!r} {error.value}")

    async def test_stream_needs_the_token_and_is_closed_when_it_is_withdrawn(self) -> None:
        address = self.listen(raft_site(self.node, self.clock, token_file=self.file))
        network = self.network(OLD, kind=StreamNetwork)
        await self.assert_served(network, address)
        while network.transport(address) != "stream":
            await deferLater(reactor, 0.001)
        self.token_file("server", NEW, OLD)
        self.clock.pump([1, 1])
        await self.assert_served(network, address)
        self.assertEqual(network.transport(address), "stream")
        self.token_file("server", NEW)
        self.clock.advance(1)
        while network.transport(address) == "stream":
            await deferLater(reactor, 0.001)
        await self.assert_refused(network, address)
