"""Tests for refusing requests that other websites make a browser send to a node (A-33)."""

import socket
from typing import Any

from treq.testing import StubTreq
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.applications.keys import KEYS
from tests.kits.web.access import Page
from tests.kits.web.fake_node import FakeNode
from tests.kits.web.hosts import client_resource
from zlayer_consensus.raft import ChangeAddress


class BrowserTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.node = FakeNode(KEYS)
        self.resource = client_resource(
            self.node, self.node.application, allowed_hosts=["Store.example."], pages=Page()
        )

    def status_of(
        self, method: str, path: str, headers: dict[str, str] | None = None, host: str = "127.0.0.1:8001"
    ) -> int:
        http: Any = StubTreq(self.resource)
        pending = http.request(method, f"http://127.0.0.1{path}", data=b"", headers={"Host": host, **(headers or {})})
        http.flush()
        status: int = self.successResultOf(pending).code
        return status

    def test_ip_addresses_and_known_host_names_are_accepted(self) -> None:
        """These hosts are safe, because DNS rebinding needs a name that the attacker controls."""
        machine = socket.gethostname()
        for host in ("127.0.0.1", "10.0.0.7:80", "[::1]:8001", "localhost", "a.localhost:1", "LOCALHOST.", machine,
                     "store.example:8001", "STORE.example"):  # fmt: skip
            self.assertEqual(self.status_of("GET", "/v1/status", host=host), 200, host)

    def test_unknown_host_name_is_refused_on_every_path(self) -> None:
        """A page that uses DNS rebinding sends its own host name, and must not be able to read or write."""
        for method, path in (
            ("GET", "/v1/keys/key"),
            ("PUT", "/v1/keys/key"),
            ("GET", "/v1/status"),
            ("GET", "/health"),
            ("POST", "/v1/sessions"),
            ("GET", "/app/page"),
            ("HEAD", "/app/page"),
            ("GET", "/x"),
        ):
            for host in ("evil.example", "10.0.0.1.evil.example", "localhost.evil.example:8001", "xstore.example", "x"):
                headers = {"Content-Type": "application/json"}
                self.assertEqual(self.status_of(method, path, headers, host), 421, (method, path, host))
        self.assertEqual((self.node.calls, self.node.applied), ([], 0))

    def test_host_names_of_members_are_accepted(self) -> None:
        """A client that follows a redirect to a member uses the name in its address."""
        self.assertEqual(self.status_of("GET", "/v1/status", host="db-2.example:8000"), 421)
        change = ChangeAddress(2, "db-2.example:7000", "db-2.clients.example:8000")
        self.node.membership = self.node.membership.after(change)
        for host in ("db-2.example:8000", "db-2.clients.example"):
            self.assertEqual(self.status_of("GET", "/v1/status", host=host), 200, host)

    def test_foreign_origins_are_refused(self) -> None:
        """Another port on the same machine and the ``null`` origin are foreign origins too."""
        for origin in (
            "http://evil.example",
            "null",
            "http://127.0.0.1:3000",
            "http://127.0.0.1",
            "127.0.0.1:8001",
            "",
        ):
            for method, path in (
                ("GET", "/v1/keys"),
                ("OPTIONS", "/v1/keys/key"),
                ("PUT", "/v1/keys/key"),
                ("GET", "/app/page"),
            ):
                self.assertEqual(self.status_of(method, path, {"Origin": origin}), 403, (origin, method, path))
        self.assertEqual((self.node.calls, self.node.applied), ([], 0))

    def test_embedding_by_other_sites_is_refused_but_links_are_allowed(self) -> None:
        """Image requests have no Origin header, so the node has to recognize them by their Sec-Fetch headers."""
        for site, kind, status in (
            ("cross-site", "image", 403),
            ("same-site", "iframe", 403),
            ("cross-site", "document", 200),
            ("same-origin", "image", 200),
            ("none", "document", 200),
        ):
            headers = {"Sec-Fetch-Site": site, "Sec-Fetch-Dest": kind}
            self.assertEqual(self.status_of("GET", "/v1/status", headers), status, headers)

    def test_own_origin_is_accepted(self) -> None:
        """An application's page may call the node that serves it, also through a TLS proxy."""
        for origin in ("http://127.0.0.1:8001", "https://127.0.0.1:8001"):
            self.assertEqual(self.status_of("GET", "/app/page", {"Origin": origin}), 200)

    def test_form_posts_are_refused(self) -> None:
        """Old browsers send forms without an Origin header, so the content type has to be checked."""
        forms: tuple[dict[str, str], ...] = (
            {},
            {"Content-Type": "text/plain"},
            {"Content-Type": "application/x-www-form-urlencoded"},
            {"Content-Type": "multipart/form-data; boundary=application/json"},
        )
        for headers in forms:
            for path in (
                "sessions",
                "transfer",
                "snapshot",
                "members/2/promote",
                "txn",
                "compact",
                "members",
                "keys/key",
            ):
                for start in ("/v1/", "/%76%31/"):
                    self.assertEqual(self.status_of("POST", start + path, headers), 415, (path, headers))
        self.assertEqual((self.node.calls, self.node.applied), ([], 0))
        self.assertEqual(
            self.status_of("POST", "/v1/sessions", {"Content-Type": "Application/JSON; charset=utf-8"}), 200
        )
