"""Tests for certificate revocation lists (CRLs), and for how ``CertificateAuthority`` writes them."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding
from OpenSSL import SSL, crypto
from twisted.internet.defer import succeed
from twisted.internet.protocol import Factory, Protocol
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport
from twisted.logger import capturedLogs, formatEvent
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.network.pki import Holder, issue, revocation_list, write
from tests.kits.turns import turn
from zlayer_consensus._access.admission import ABORTS_PER_TURN
from zlayer_consensus.errors import ConfigError
from zlayer_consensus.tls import CertificateAuthority, ClientTls, ListenerTls, PeerTls
from zlayer_consensus.tls._transports import secured


class Link:
    """A connection in memory, after its handshake."""

    def __init__(self, caller: PeerTls | ClientTls, listener: ListenerTls, clock: Any = None) -> None:
        clock = clock or Clock()
        self.wires = StringTransport(), StringTransport()
        self.ends: list[Any] = []
        endpoint: Any = self
        _ = caller.connect(endpoint, "localhost" if isinstance(caller, ClientTls) else "", clock).connect(
            Factory.forProtocol(Protocol)
        )
        self.ends.append(listener.listen(Factory.forProtocol(Protocol), clock).buildProtocol(self.wires[1].getPeer()))
        self.problems: list[str] = []
        for end, wire in zip(self.ends, self.wires, strict=True):
            end.makeConnection(wire)
            _ = secured(end).addErrback(lambda failure: self.problems.append(failure.getErrorMessage()))
        for side in (0, 1) * 3:
            data = self.wires[side].value()
            self.wires[side].clear()
            if data:
                self.ends[1 - side].dataReceived(data)
            turn(clock)

    def connect(self, factory: Any) -> Any:
        self.ends.append(factory.buildProtocol(None))
        return succeed(self.ends[0])

    @property
    def open(self) -> bool:
        return not any(wire.disconnecting for wire in self.wires)


class RevocationTests(SynchronousTestCase):
    """Node 1 has a CRL whose next update is overdue. The other nodes have no CRL."""

    def setUp(self) -> None:
        self.directory = Path(self.mktemp())
        self.root = issue("root", None)
        self.one, self.two, self.three = (issue(f"node-{n}", self.root) for n in (1, 2, 3))
        self.authorities = [self.root]
        self.files = self.write(self.one)
        self.crl = self.directory / "crl.pem"
        self.revoke()
        self.tls = PeerTls(*self.files, str(self.crl))

    def write(self, *chain: Holder) -> tuple[str, str, str]:
        return write(self.directory / chain[0].certificate.subject.rfc4514_string(), chain, self.authorities)

    def peer(self, *chain: Holder) -> PeerTls:
        return PeerTls(*self.write(*chain))

    def revoke(self, *holders: Holder) -> None:
        self.crl.write_bytes(revocation_list(self.root, holders))

    def links(self, *chain: Holder) -> list[Link]:
        """Connect in both directions."""
        other = self.peer(*chain)
        return [Link(other, self.tls), Link(self.tls, other)]

    def test_revoked_member_is_disconnected_and_refused_in_both_directions(self) -> None:
        before, others = self.links(self.two), self.links(self.three)
        self.assertEqual([link.open for link in before], [True, True])
        self.revoke(self.two)
        with capturedLogs() as logged:
            self.assertEqual((self.tls.refresh(), self.tls.revoked), ("", 1))
            after = self.links(self.two)
        self.assertEqual([link.open for link in (*before, *after)], [False] * 4)
        self.assertEqual([link.open for link in (*others, *self.links(self.three))], [True] * 4)
        for link in after:
            self.assertIn('the certificate of "node-2" is revoked', link.problems)
        lines = "\n".join(map(formatEvent, logged))
        self.assertIn("from now on; it revokes 1 certificates", lines)
        self.assertIn('for members failed: the certificate of "node-2" is revoked', lines)

    def numbered(self, number: int, *revoked: Holder, issuer: Holder | None = None) -> bytes:
        return revocation_list(issuer or self.root, revoked, [x509.CRLNumber(number)])

    def put(self, *lists: bytes) -> tuple[str, int]:
        """Replace the file; return the problem with it, and how many certificates are revoked."""
        self.crl.write_bytes(b"".join(lists))
        self.tls.refresh()  # only the second failure is a problem
        return self.tls.refresh(), self.tls.revoked

    def test_older_list_is_refused_until_the_same_or_a_newer_one_is_back(self) -> None:
        self.assertEqual(self.put(self.numbered(7, self.two)), ("", 1))
        problem, revoked = self.put(self.numbered(6))
        self.assertRegex(problem, "has list 6 of .*, which is older than list 7 of .*; put the newest back")
        self.assertEqual((revoked, [link.open for link in self.links(self.two)]), (1, [False, False]))

        self.assertEqual(self.put(self.numbered(7, self.two)), ("", 1))
        self.assertEqual(self.put(self.numbered(8)), ("", 0))

    def test_newest_of_several_lists_in_the_file_counts(self) -> None:
        old = self.numbered(6, self.three)
        new = self.numbered(7, self.two)
        self.assertEqual([self.put(old, new), self.put(new, old)], [("", 2)] * 2)
        self.assertIn("older than list 7", self.put(old)[0])

    def test_lists_without_numbers_are_ordered_by_their_dates(self) -> None:
        self.assertEqual(self.put(revocation_list(self.root, [self.two], age_days=1.5)), ("", 1))
        problem, revoked = self.put(revocation_list(self.root, age_days=3))
        self.assertEqual(("which is older than a list of" in problem, revoked), (True, 1))
        self.assertEqual(self.put(revocation_list(self.root, age_days=1.2)), ("", 0))

    def test_new_authority_with_the_same_name_counts_from_the_start(self) -> None:
        self.put(self.numbered(7, self.two))
        other = issue("root", None)
        self.authorities.append(other)
        self.write(self.one)
        self.assertEqual(self.put(self.numbered(1, self.two, self.three, issuer=other)), ("", 2))
        self.assertIn("older than list 7", self.put(self.numbered(6), self.numbered(2, issuer=other))[0])

    def test_renewed_certificate_of_the_authority_does_not_let_an_older_list_in(self) -> None:
        self.put(self.numbered(7, self.two))
        self.authorities = [issue("root", None, key=self.root.key)]
        self.write(self.one)
        self.assertEqual(self.put(self.numbered(7, self.two)), ("", 1))
        self.authorities = [issue("root", None, key=self.root.key)]
        self.write(self.one)
        self.assertIn("older than list 7", self.put(self.numbered(6))[0])

    def test_connections_of_a_revoked_peer_are_aborted_in_batches(self) -> None:
        other, clock = self.peer(self.two), Clock()
        links = [Link(other, self.tls, clock) for _ in range(ABORTS_PER_TURN + 1)]
        self.revoke(self.two)
        self.tls.refresh()
        self.assertEqual(sum(link.open for link in links), 1)
        turn(clock)
        self.assertEqual(sum(link.open for link in links), 0)

    def test_revoked_connection_passes_no_data_before_it_is_aborted(self) -> None:
        other, clock = self.peer(self.two), Clock()
        links = [Link(other, self.tls, clock) for _ in range(ABORTS_PER_TURN + 1)]
        self.revoke(self.two)
        self.tls.refresh()
        [link] = [link for link in links if link.open]
        received: list[bytes] = []
        self.patch(link.ends[1].wrappedProtocol, "dataReceived", received.append)
        for end in link.ends:
            end.write(bytes(70_000))
        link.ends[1].dataReceived(link.wires[0].value())
        self.assertEqual((len(received), len(link.wires[1].value())), (0, 0))

    def test_no_data_is_delivered_after_revocation(self) -> None:
        """Data can still arrive after the abort, because the transport reports the close only in a later turn."""
        link = self.links(self.two)[0]
        received: list[bytes] = []
        self.patch(link.ends[1].wrappedProtocol, "dataReceived", received.append)
        link.ends[0].write(bytes(70_000))
        self.revoke(self.two)
        self.tls.refresh()
        link.ends[1].dataReceived(link.wires[0].value())
        self.assertEqual(received, [])

    def test_revocation_applies_to_client_connections_in_both_directions(self) -> None:
        """The node checks the client's certificate, and the client checks the node's."""
        certificate, key, authority = self.write(self.two)
        listener, removed = ListenerTls(*self.files, str(self.crl)), ListenerTls(certificate, key)
        revoked, checking = ClientTls(authority, certificate, key), ClientTls(authority, crl=str(self.crl))
        links = [Link(revoked, listener), Link(checking, removed)]
        self.assertEqual([link.open for link in links], [True, True])
        self.revoke(self.two)
        listener.refresh()
        links += [Link(revoked, listener), Link(checking, removed)]
        self.assertEqual([link.open for link in links], [False] * 4)

    def test_certificate_from_a_revoked_intermediate_is_refused(self) -> None:
        """The intermediate may be sent by the peer or listed in the CA file."""
        signer = issue("signer", self.root)
        self.revoke(signer)
        for authorities in ([self.root], [self.root, signer]):
            self.authorities = authorities
            self.write(self.one)
            self.tls.refresh()
            for link in self.links(issue("node-2", signer), signer):
                self.assertIn('the certificate of its authority "CN=signer" is revoked', link.problems)

    def test_revoked_serial_number_applies_only_to_its_issuer(self) -> None:
        """Certificates of other CAs with the same serial number stay valid, whether or not those CAs have a CRL."""
        second, third = issue("second", None), issue("third", None)
        self.authorities += [second, third]
        self.write(self.one)
        same_serial = [issue("node-2", each, serial=7) for each in self.authorities]
        self.crl.write_bytes(revocation_list(self.root) + revocation_list(second, [same_serial[1]]))
        self.tls.refresh()
        self.assertEqual([self.links(holder)[0].open for holder in same_serial], [True, False, True])

    def test_crl_in_der_format_is_accepted(self) -> None:
        self.crl.write_bytes(revocation_list(self.root, [self.two], encoding=Encoding.DER))
        self.assertEqual((self.tls.refresh(), self.tls.revoked), ("", 1))

    def test_unusable_crl_is_refused(self) -> None:
        """An unusable CRL is an error at startup. On reload, it neither lifts a revocation nor delays a renewal."""
        self.revoke(self.two)
        self.tls.refresh()
        empty = revocation_list(self.root)
        indirect = x509.IssuingDistributionPoint(None, None, False, False, None, True, False)
        for days, (reason, content) in enumerate(
            (
                ("not a complete", b""),
                ("not a complete", empty + empty[:-30]),
                ("not a complete", Path(self.files[2]).read_bytes()),
                ("trusted authorities", revocation_list(issue("other", None))),
                ("trusted authorities", revocation_list(issue("root", None))),
                ("indirect", revocation_list(self.root, extensions=[indirect])),
                ("larger than 1 MiB", empty + b"\n" * (1 << 20)),
                ("No such file", None),
            ),
            100,
        ):
            self.crl.unlink() if content is None else self.crl.write_bytes(content)
            self.write(renewed := issue("node-1", self.root, days=days))
            error = self.assertRaises(ConfigError, PeerTls, *self.files, str(self.crl))
            self.assertEqual(error.field, "crl")
            self.tls.refresh()
            self.assertIn(reason, self.tls.refresh())
            self.assertEqual(self.tls.expires, renewed.certificate.not_valid_after_utc)
            self.assertFalse(self.links(self.two)[0].open)

    def test_new_crl_is_applied_even_if_the_certificate_file_is_unusable(self) -> None:
        Path(self.files[0]).write_text("")
        self.revoke(self.two)
        self.tls.refresh()
        self.assertFalse(self.links(self.two)[0].open)

    def test_node_applies_a_crl_that_revokes_its_own_certificate(self) -> None:
        """Someone who has stolen this node's key must not be able to connect to it either."""
        thief = PeerTls(*self.files)
        self.revoke(self.one)
        self.assertIn("the certificate in use is revoked", self.tls.refresh())
        self.assertFalse(Link(thief, self.tls).open)
        self.assertIn("is revoked by", self.assertRaises(ConfigError, PeerTls, *self.files, str(self.crl)).rule)
        self.write(issue("node-1", self.root))
        self.assertEqual(self.tls.refresh(), "")
        self.write(self.one)
        self.tls.refresh()
        self.assertIn("is revoked by", self.tls.refresh())
        self.assertTrue(Link(self.tls, PeerTls(*self.write(self.two), str(self.crl))).open)

    def test_crl_without_a_ca_is_refused(self) -> None:
        self.assertRaises(ConfigError, ListenerTls, *self.files[:2], crl=str(self.crl))
        self.assertRaises(ConfigError, ClientTls, crl=str(self.crl))

    def test_revoked_client_cannot_resume_its_session(self) -> None:
        """Resumption would skip the certificate check."""
        for version in (SSL.TLS1_2_VERSION, SSL.TLS1_3_VERSION):
            self.revoke()
            self.tls.refresh()
            context = SSL.Context(SSL.TLS_METHOD)
            context.set_max_proto_version(version)
            context.use_certificate(self.two.certificate)
            context.use_privatekey(self.two.key)
            first, second = SSL.Connection(context), SSL.Connection(context)
            self.assertTrue(self.is_accepted(first))
            self.revoke(self.two)
            self.tls.refresh()
            session = first.get_session()
            assert session is not None
            second.set_session(session)
            with capturedLogs() as logged:
                self.assertFalse(self.is_accepted(second))
            self.assertIn("is revoked", formatEvent(logged[0]))
            self.tls = PeerTls(*self.files, str(self.crl))  # resets the log's rate limit

    def test_certificate_that_only_openssl_can_parse_is_refused_without_a_traceback(self) -> None:
        """Anybody can send such a certificate, so it must not fill the log with tracebacks."""
        party = x509.UnrecognizedExtension(x509.OID_SUBJECT_ALTERNATIVE_NAME, bytes.fromhex("3007a505a1030c0178"))
        unusual = issue("odd", None, [party])
        context = SSL.Context(SSL.TLS_METHOD)
        context.use_certificate(unusual.certificate)
        context.use_privatekey(unusual.key)
        self.assertFalse(self.is_accepted(SSL.Connection(context)))

    def is_accepted(self, client: SSL.Connection) -> bool:
        wire, clock = StringTransport(), Clock()
        server: Any = self.tls.listen(Factory.forProtocol(Protocol), clock).buildProtocol(wire.getPeer())
        server.makeConnection(wire)
        client.set_connect_state()
        for _ in range(4):
            try:
                client.recv(1)
            except SSL.WantReadError:
                pass
            except SSL.Error:
                return False
            try:
                server.dataReceived(client.bio_read(1 << 16))
            except SSL.WantReadError:
                break
            if wire.value():
                client.bio_write(wire.value())
            wire.clear()
        return not wire.disconnecting


class CertificateAuthorityRevocationTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.directory = Path(self.mktemp())
        self.authority.issue({"node-1": [], "node-2": ["db2.example"]}, ["alice"])

    @property
    def authority(self) -> CertificateAuthority:
        return CertificateAuthority(str(self.directory))

    def tls(self, name: str, with_list: bool = False) -> PeerTls:
        kinds = ["certificate", "key", "authority", *(["crl"] if with_list else [])]
        return PeerTls(*(str(self.directory / name / f"{kind}.pem") for kind in kinds))

    def read(self, name: str, kind: str) -> bytes:
        return (self.directory / name / f"{kind}.pem").read_bytes()

    def test_revoking_a_name_revokes_all_its_certificates_and_issues_a_new_key(self) -> None:
        """Certificates from before a renewal and for earlier keys are revoked too, as they may have been stolen."""
        key, old = self.directory / "node-2" / "key.pem", [self.tls("node-2")]
        self.authority.issue({"node-2": []})
        old.append(self.tls("node-2"))
        key.unlink()
        self.authority.issue({"node-2": []})
        old.append(self.tls("node-2"))
        key.chmod(0o640)
        stolen = key.read_bytes()
        self.assertEqual(self.authority.revoke(["node-2"]), [str(key.parent)])
        one, new = self.tls("node-1", True), self.tls("node-2", True)
        self.assertEqual([Link(each, one).open for each in (*old, new)], [False, False, False, True])
        self.assertEqual((key.stat().st_mode & 0o777, new.names("db2.example")), (0o640, True))
        self.assertNotEqual(key.read_bytes(), stolen)
        key.write_bytes(stolen)  # as from a backup
        self.authority.issue({"node-2": []})
        self.assertNotEqual(key.read_bytes(), stolen)

    def test_revocation_includes_other_names_with_the_same_key(self) -> None:
        shutil.copy(self.directory / "node-2" / "key.pem", self.directory / "alice")
        self.authority.issue({}, ["alice"])
        self.assertEqual([Path(each).name for each in self.authority.revoke(["node-2"])], ["node-2", "alice"])
        self.assertEqual(self.tls("node-1", True).revoked, 2)

    def test_crl_keeps_earlier_revocations_when_another_name_is_revoked(self) -> None:
        """A name can be revoked after its directory is deleted. New directories get the CRL, and OpenSSL accepts it."""
        certificate = crypto.load_certificate(crypto.FILETYPE_PEM, self.read("alice", "certificate"))
        shutil.rmtree(self.directory / "alice")
        self.assertEqual(self.authority.revoke(["alice"]), [])
        self.authority.revoke(["alice", "node-2"])
        self.authority.issue({"node-3": []})
        self.assertEqual(self.tls("node-3", True).revoked, 2)
        store = crypto.X509Store()
        store.load_locations(str(self.directory / "node-3" / "authority.pem"))
        store.add_crl(x509.load_pem_x509_crl(self.read("node-3", "crl")))
        store.set_flags(crypto.X509StoreFlags.CRL_CHECK)
        check = crypto.X509StoreContext(store, certificate).verify_certificate
        self.assertIn("revoked", str(self.assertRaises(crypto.X509StoreContextError, check)))

    def test_revoking_an_unknown_name_fails_and_changes_nothing(self) -> None:
        before = self.read("node-1", "crl")
        self.assertIn("node-9", str(self.assertRaises(ConfigError, self.authority.revoke, ["node-2", "node-9"])))
        self.assertEqual(self.read("node-1", "crl"), before)

    def test_new_ca_keeps_the_crl_of_the_old_ca(self) -> None:
        self.authority.revoke(["node-2"])
        shutil.rmtree(self.directory / "authority")
        self.authority.issue({"node-1": []})
        self.assertEqual(self.read("node-1", "crl").count(b"BEGIN"), 2)
        self.assertEqual(self.tls("node-1", True).revoked, 1)

    def test_missing_crl_is_an_error_and_is_not_recreated(self) -> None:
        (self.directory / "authority" / "crl.pem").unlink()
        self.assertRaises(ConfigError, CertificateAuthority, str(self.directory))
