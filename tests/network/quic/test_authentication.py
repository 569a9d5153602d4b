"""Authentication of both sides of a QUIC connection, which aioquic does not do by itself."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from types import SimpleNamespace
from typing import Any

from aioquic import tls
from aioquic.buffer import Buffer  # type: ignore[attr-defined]  # public, but not in an __all__
from aioquic.quic.packet import pull_quic_header
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding
from cryptography.x509.oid import ExtendedKeyUsageOID

from tests.kits.network import pki
from zlayer_consensus.errors import ClusterMismatch, PeerUnreachable
from zlayer_consensus.network.quic._aioquic import ID_BYTES, Quic
from zlayer_consensus.testing._contracts._network import REQUESTS

from .kit import ROUND_TRIP, SERVER, SimulatedCase

ONLY_SERVER = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH])
ONLY_CLIENT = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH])


def packets_of(datagram: bytes) -> Iterator[bytes]:
    while datagram.strip(b"\0"):
        size = pull_quic_header(Buffer(data=datagram), host_cid_length=ID_BYTES).packet_length
        yield datagram[:size]
        datagram = datagram[size:]


class AuthenticationTestCase(SimulatedCase):
    def presenting(self, chain: Sequence[pki.Holder], key: Any = None) -> Any:
        """Return TLS settings with a certificate that ``PeerTls`` would refuse to load."""
        certificates: list[Any] = [each.certificate for each in chain]
        credentials = certificates or [None], key or (chain[0].key if chain else None)
        return SimpleNamespace(credentials=credentials, verify=self.server_tls.verify)


class CallerTests(AuthenticationTestCase):
    """The listener authenticates each caller before it delivers a request."""

    def assert_refused(self, reason: str, *chain: pki.Holder, key: Any = None) -> None:
        admitted: list[object] = []
        self.patch(self.service, "admit", lambda *caller: admitted.append(caller))
        caller = self.connect(Quic(self.presenting(chain, key)))
        self.assertEqual((caller.accepted, admitted, self.service.arrived), (False, [], []))
        self.assertIn("closed with", caller.reason)
        self.assertRegex(self.log, f"The QUIC handshake with 10.0.0.1 failed: .*{reason}")
        self.assertEqual(self.listener._port.connections, {})

    def test_member_is_accepted_and_its_certified_name_is_passed_on(self) -> None:
        """The node needs the name from the certificate to compare it with the sender's id."""
        self.timed(self.connect().call(REQUESTS["vote"]))
        self.assertEqual(self.service.arrived[0][0].sender_name, "node-1")

    def test_rsa_certificate_from_intermediate_ca_is_accepted(self) -> None:
        middle = pki.issue("middle", self.authority)
        own = pki.issue("node-1", middle, key=rsa.generate_private_key(65537, 2048))
        self.assertTrue(self.connect(Quic(self.tls("node-1", [own, middle]))).accepted)

    def test_large_certificates_are_accepted(self) -> None:
        """Large certificates overflowed a buffer in earlier versions of aioquic."""
        padding = x509.CertificatePolicies([x509.PolicyInformation(x509.ObjectIdentifier("1.2.3"), ["x" * 10_000])])
        self.listen(self.presenting([pki.issue("node-2", self.authority, [padding])]))
        self.assertTrue(self.connect(Quic(self.presenting([pki.issue("node-1", self.authority, [padding])]))).accepted)

    def test_caller_with_unsupported_key_type_is_refused(self) -> None:
        key = ec.generate_private_key(ec.SECP521R1())
        self.assert_refused("it has sent no certificate", pki.issue("node-1", self.authority, key=key))

    def test_caller_without_certificate_is_refused(self) -> None:
        self.assert_refused("it has sent no certificate")

    def test_caller_with_certificate_from_another_ca_is_refused(self) -> None:
        other = pki.issue("authority", None)
        self.assert_refused("is none of those that are trusted|is not valid", pki.issue("node-1", other), other)

    def test_caller_with_self_signed_certificate_is_refused(self) -> None:
        self.assert_refused("is signed by itself", pki.issue("node-1", None))

    def test_caller_with_certificate_issued_by_a_member_is_refused(self) -> None:
        member = pki.issue("node-3", self.authority)
        self.assert_refused("INVALID_CA", pki.issue("node-1", member), member)

    def test_caller_with_non_member_certificate_is_refused(self) -> None:
        self.assert_refused("is not a member's", pki.issue("alice", self.authority))

    def test_member_certificate_later_in_chain_does_not_authenticate_caller(self) -> None:
        """Only the first certificate is covered by the handshake's signature."""
        self.assert_refused("is signed by itself", pki.issue("node-1", None), pki.issue("node-1", self.authority))

    def test_caller_without_matching_private_key_is_refused(self) -> None:
        self.assert_refused(
            "closed with", pki.issue("node-1", self.authority), key=ec.generate_private_key(ec.SECP256R1())
        )

    def test_caller_with_expired_certificate_is_refused(self) -> None:
        self.assert_refused("has expired", pki.issue("node-1", self.authority, days=-1))

    def test_caller_with_server_only_certificate_is_refused(self) -> None:
        self.assert_refused("is not meant for this side", pki.issue("node-1", self.authority, [ONLY_SERVER]))

    def test_caller_with_server_only_ca_is_refused(self) -> None:
        middle = pki.issue("middle", self.authority, [ONLY_SERVER])
        self.assert_refused("is not meant for this side", pki.issue("node-1", middle), middle)

    def test_caller_with_key_not_meant_for_signatures_is_refused(self) -> None:
        usage = x509.KeyUsage(False, False, True, False, False, False, False, False, False)
        self.assert_refused("is not meant for this side", pki.issue("node-1", self.authority, [usage]))

    def test_caller_with_weak_key_is_refused(self) -> None:
        self.assert_refused("too weak", pki.issue("node-1", self.authority, key=rsa.generate_private_key(65537, 1024)))

    def test_caller_with_revoked_certificate_is_refused(self) -> None:
        member = pki.issue("node-1", self.authority)
        self.revoke(member)
        self.server_tls.refresh()
        self.assert_refused('"node-1" is revoked', member)

    def test_caller_with_revoked_ca_is_refused(self) -> None:
        middle = pki.issue("middle", self.authority)
        self.revoke(middle)
        self.server_tls.refresh()
        self.assert_refused("its authority .* is revoked", pki.issue("node-1", middle), middle)

    def test_request_sent_with_refused_handshake_is_not_delivered(self) -> None:
        """A caller need not wait to be accepted, so a request can arrive in the last datagram of the handshake."""
        caller = self.dial(Quic(self.presenting([])))
        caller.connection.attach(caller.stream)
        self.network.run(0.001)
        caller.connection.certified = "anybody"
        self.network.run(0.1)
        call = caller.call(REQUESTS["vote"])
        self.network.run(1)
        self.failureResultOf(call, PeerUnreachable)
        self.assertEqual(self.service.arrived, [])

    def test_handshake_cannot_continue_after_refused_certificate_message(self) -> None:
        """aioquic keeps the first certificate of a message that it refuses, and then accepts a message without any."""
        stolen = pki.issue("node-1", self.authority).certificate.public_bytes(Encoding.DER)
        push_certificate, sizes = tls.push_certificate, []

        def push_twice(buffer: Buffer, message: tls.Certificate) -> None:
            if not message.certificates:
                push_certificate(buffer, tls.Certificate(b"", [(stolen, b""), (b"damaged", b"")]))
                sizes.append(buffer.tell())
            push_certificate(buffer, message)

        self.patch(tls, "push_certificate", push_twice)
        quic = Quic(self.presenting([]))
        caller = self.dial(quic)
        caller.connection.attach(caller.stream)
        call = caller.call(REQUESTS["vote"])
        greeting, *request = caller.connection._written
        self.network.run(1.75 * ROUND_TRIP)
        self.patch(caller.connection, "_send", lambda _now: None)
        self.network.run(ROUND_TRIP, lambda: caller.connection.certified)

        # The refused message, the rest of the handshake and the request are separate datagrams of the same turn.
        now, sender = self.network.seconds(), quic._crypto_streams[tls.Epoch.HANDSHAKE].sender
        get_frame = sender.get_frame
        self.patch(sender, "get_frame", lambda size: get_frame(min(size, *sizes)))
        for segment in (greeting, b"".join(request)):
            caller.connection._send_segment(segment, now, is_small=False)
        packets = [packet for datagram, _ in quic.datagrams_to_send(now) for packet in packets_of(datagram)]
        for packet in packets:
            self.listener._port.datagramReceived(packet, caller.port._socket.address)
        self.network.run(1)
        self.failureResultOf(call, PeerUnreachable)
        self.assertEqual(self.service.arrived, [])
        self.assertIn("Certificate could not be parsed", self.log)

    def test_caller_gets_reason_when_node_refuses_it(self) -> None:
        def admit(*_caller: object) -> None:
            raise ClusterMismatch("aa", "bb")

        self.patch(self.service, "admit", admit)
        caller = self.connect()
        self.assertFalse(caller.accepted)
        self.assertIn("aa", caller.reason)

    def test_unsupported_protocol_version_is_refused(self) -> None:
        self.assertIn("protocol version 99 is not supported", self.connect(version=99).reason)

    def test_replayed_datagrams_deliver_no_request_twice(self) -> None:
        """A replay has no effect on the open connection, after the connection has closed, or on a new listener."""
        caller = self.connect()
        self.timed(caller.call(REQUESTS["heartbeat"]))
        recorded = [each for each in self.network.sent if each[2] == SERVER]
        for end in (lambda: None, caller.connection.abortConnection, self.listen):
            end()
            for each in recorded:
                self.network.send(*each)
                self.network.run(0.05)
        self.assertEqual(len(self.service.arrived), 1)


class ServerTests(AuthenticationTestCase):
    """The caller authenticates the server before it sends its own certificate."""

    def assert_refused(self, reason: str, *chain: pki.Holder) -> None:
        """Check that the caller refuses the server before it sends its own certificate or its greeting."""
        seen: list[object] = []
        tls = self.presenting(chain)
        tls.verify = lambda *handshake, **_: seen.append(handshake)
        self.listen(tls)
        caller = self.connect()
        self.assertIn(reason, caller.reason)
        self.assertEqual((caller.accepted, seen), (False, []))

    def test_server_with_certificate_of_another_member_is_refused(self) -> None:
        self.assert_refused('"node-3" responds there, not node-2', pki.issue("node-3", self.authority))

    def test_server_with_certificate_from_another_ca_is_refused(self) -> None:
        self.assert_refused("not trusted here", pki.issue("node-2", pki.issue("other", None)))

    def test_server_with_non_member_certificate_is_refused(self) -> None:
        self.assert_refused("is not a member's", pki.issue("alice", self.authority))

    def test_server_with_client_only_certificate_is_refused(self) -> None:
        self.assert_refused("is not meant for this side", pki.issue("node-2", self.authority, [ONLY_CLIENT]))

    def test_server_with_revoked_certificate_is_refused(self) -> None:
        member = pki.issue("node-2", self.authority)
        self.revoke(member)
        self.client_tls.refresh()
        self.assert_refused("is revoked", member)


class ReloadTests(AuthenticationTestCase):
    def test_revoking_a_caller_ends_its_connection(self) -> None:
        member = pki.issue("node-3", self.authority)
        caller, other = self.connect(Quic(self.presenting([member]))), self.connect()
        self.revoke(member)
        self.server_tls.refresh()
        call = caller.call(REQUESTS["vote"])
        self.network.run(1)
        self.failureResultOf(call, PeerUnreachable)
        self.assertIn("revoked", caller.reason)
        self.assertEqual((self.service.arrived, other.reason), ([], ""))

    def test_revoking_a_server_ends_the_connection(self) -> None:
        member = pki.issue("node-2", self.authority)
        self.listen(self.presenting([member]))
        caller = self.connect()
        self.revoke(member)
        self.client_tls.refresh()
        self.assertIn("revoked", caller.reason)

    def test_new_connections_use_reloaded_certificates(self) -> None:
        """After both sides move to another CA, new connections succeed and the existing connection stays open."""
        before = self.connect()
        self.authority = pki.issue("next", None)
        self.revoke()
        self.tls("node-2")
        self.server_tls.refresh()
        self.assertIn("not trusted here", self.connect().reason)
        self.tls("node-1")
        self.client_tls.refresh()
        self.assertTrue(self.connect().accepted)
        self.timed(before.call(REQUESTS["vote"]))
