"""``zconsensus certs``: what the command line adds to ``zlayer_consensus.tls.CertificateAuthority``."""

from __future__ import annotations

from datetime import UTC, datetime

from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from zlayer_consensus.cli import program
from zlayer_consensus.tls import PeerTls


class CertsTests(SynchronousTestCase):
    def certs(self, *arguments: str, code: int = 0) -> str:
        done = CliRunner().invoke(program, ["certs", *arguments])
        self.assertEqual(done.exit_code, code, done.output)
        return done.output

    def test_certs_issues_adds_and_renews_certificates_with_one_ca(self) -> None:
        directory = self.mktemp()
        folders = self.certs(directory, "node-1=10.0.0.1,db1.example", "node-2=::1", "--client", "alice").split()
        self.assertEqual(folders, [f"{directory}/{name}" for name in ("node-1", "node-2", "alice")])
        folders += self.certs(directory, "node-3").split()
        for name, folder in (("node-1", folders[0]), ("node-3", folders[3])):
            tls = PeerTls(f"{folder}/certificate.pem", f"{folder}/key.pem", f"{folders[1]}/authority.pem")
            self.assertEqual(tls.name, name)
        self.assertEqual(self.certs(directory, "node-1").split(), folders[:1], "an existing certificate is renewed")

    def test_certificates_last_as_long_as_their_ca_unless_days_are_given(self) -> None:
        directory = self.mktemp()
        CliRunner().invoke(program, ["init", directory, "a", "--application", "stock:application"])
        self.certs(directory, "b=10.0.0.2")
        self.certs(directory, "c=10.0.0.3", "--days", "825")
        for name, days in ("a", 3650), ("b", 3650), ("c", 825):
            tls = PeerTls(*(f"{directory}/{name}/{kind}.pem" for kind in ("certificate", "key", "authority")))
            self.assertEqual((tls.expires - datetime.now(UTC)).days + 1, days)

    def test_revoke_adds_the_certificate_to_the_revocation_list(self) -> None:
        directory = self.mktemp()
        self.certs(directory, "node-1=10.0.0.1", "node-2=10.0.0.2")
        output = self.certs(directory, "--revoke", "node-2")
        self.assertIn(f"{directory}/node-2\n", output)
        self.assertIn("when every node has crl.pem", output)
        tls = PeerTls(*(f"{directory}/node-1/{kind}.pem" for kind in ("certificate", "key", "authority", "crl")))
        self.assertEqual(tls.revoked, 1)
        self.assertIn("has never had a certificate", self.certs(directory, "--revoke", "node-3", code=2))

    def test_invalid_arguments_are_refused_with_a_reason(self) -> None:
        for arguments, reason in (
            ((), "name the nodes"),
            (("a/b=c",), "letters, digits"),
            (("a", "a"), "named twice"),
            (("a", "--client", "a"), "named twice"),
            (("a=10.0.0.1", "--client", "c" * 65), "too long for a certificate"),
            (("a" * 65 + "=10.0.0.1",), "too long for a certificate"),
            (("authority",), "is the authority's"),
            (("a=b/c",), "neither a host name"),
            (("a=b.example.",), "final dot"),
            (("a=ü.example",), "neither a host name"),
            (("a=10.0.0.1", "b"), "authority': does not exist; name the directory"),
            (("a=10.0.0.1", "--revoke", "a"), "authority': does not exist; name the directory"),
            (("--client", "a"), "authority': does not exist; name the directory"),
        ):
            self.assertIn(reason, self.certs(self.mktemp(), *arguments, code=2))
