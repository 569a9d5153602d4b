"""Tests for authentication and authorization on every path of the API."""

import json
import os
from collections.abc import Callable
from importlib import import_module
from pkgutil import iter_modules
from typing import Any
from urllib.parse import quote

import pytest
from treq.testing import StubTreq
from twisted.internet.testing import StringTransport
from twisted.logger import capturedLogs, eventAsText
from twisted.web.server import Site

from tests.kits.applications.keys import KEYS
from tests.kits.web.access import ALL, JSON, AccessTestCase, Page
from tests.kits.web.heads import head_for
from tests.kits.web.hosts import PLAIN, client_resource
from zlayer_consensus._access.rights import Principal, Right
from zlayer_consensus.daemon import _api as api
from zlayer_consensus.daemon._api._host import RESERVED
from zlayer_consensus.daemon._api._web._routes import routes_of
from zlayer_consensus.errors import ConfigError


class ClusterIdTests(AccessTestCase):
    application = KEYS

    def test_request_for_another_cluster_is_refused_before_authentication(self) -> None:
        """The client is not authenticated, so the refusal must not reveal this cluster's id."""
        self.add("shop", write=ALL)
        own, other = self.node.cluster_id.hex(), "0" * 32
        response = self.request("PUT", "/v1/keys/a", "unknown", b"", **{"X-ZLayer-Cluster": other})
        self.assertEqual((response.code, json.loads(response.body)["code"]), (421, "wrong_cluster"))
        self.assertNotIn(own.encode(), response.body)
        for wanted, status in ((other, 421), ("", 400), ("production", 400), (own, 200)):
            self.assertEqual(self.code("PUT", "/v1/keys/a", "shop", b"", **{"X-ZLayer-Cluster": wanted}), status)
        self.assertEqual(self.node.applied, 1)


class BackupTests(AccessTestCase):
    def test_backup_limit_applies_to_each_client_separately(self) -> None:
        http: Any = StubTreq(client_resource(self.node, self.node.application, clients=self.clients))
        self.node.hold = True

        def request(name: str) -> Any:
            pending = http.get("http://127.0.0.1/v1/backup", headers={"Authorization": f"Bearer {self.token(name)}"})
            http.flush()
            return pending

        for name in ("slow", "operator"):
            self.add(name, read=ALL)
            self.assertNoResult(request(name))
            self.assertEqual(self.successResultOf(request(name)).code, 429)


class EveryRouteTests(AccessTestCase):
    """These tests enumerate all routes, so that a new route cannot be forgotten."""

    application = KEYS
    PUBLIC = ("/health", "/ready")
    FOR_EVERY_CLIENT = ("/metrics", "/v1/status", "/v1/cluster", "/v1/members", "/v1/events")
    PREFLIGHT = ("OPTIONS", "/v1/events")
    """The CORS preflight request, which browsers send without a token."""

    def routes(self) -> list[tuple[str, str]]:
        modules = [import_module(each.name) for each in iter_modules(api.__path__, f"{api.__name__}.")]
        classes = {each for module in modules for each in vars(module).values() if isinstance(each, type)}
        found = sorted(
            (method, route.path.replace("<member>", "2"))
            for each in classes
            for _, route in routes_of(each)
            for method in route.methods.split()
        )
        found.remove(self.PREFLIGHT)
        keys = [("GET", "/v1/keys"), *((method, "/v1/keys/key") for method in ("GET", "HEAD", "PUT", "DELETE"))]
        return [*found, *keys, ("GET", "/app/"), ("POST", "/app/")]

    @pytest.mark.slow
    def test_every_route_except_the_health_checks_gets_401_without_a_token(self) -> None:
        """Once a client is configured, only /health, /ready and the CORS preflight are public (A-01, A-33)."""
        self.add("reader", read=ALL)
        self.assertEqual(self.code(*self.PREFLIGHT), 204)
        for method, path in self.routes():
            self.assertEqual(self.code(method, path), 200 if path in self.PUBLIC else 401, (method, path))
        self.assertEqual((self.node.calls, self.node.applied), ([], 0))

    @pytest.mark.slow
    def test_client_without_rights_can_only_monitor(self) -> None:
        """A known client with no rights can read the status and the metrics, but no data (A-04)."""
        self.add("monitor")
        for method, path in self.routes():
            allowed = path in self.PUBLIC or (path in self.FOR_EVERY_CLIENT and method != "POST")
            self.assertEqual(self.code(method, path, "monitor"), 200 if allowed else 403, (method, path))
        self.assertEqual((self.node.calls, self.node.applied), ([], 0))
        status = json.loads(self.request("GET", "/v1/status", "monitor").body)
        self.assertEqual((status["open"], status["rights"]), (False, None))

    def test_token_is_checked_before_a_path_without_a_route_gets_404(self) -> None:
        self.add("writer", read=ALL, write=ALL)
        http: Any = StubTreq(client_resource(self.node, PLAIN, self.clock, clients=self.clients))

        def code(method: str, path: str, name: str) -> int:
            headers = {"Authorization": f"Bearer {self.token(name)}"}
            return int(self.successResultOf(http.request(method, f"http://127.0.0.1{path}", headers=headers)).code)

        for method, path in (("GET", "/v1/keys"), ("PUT", "/v1/keys/key"), ("POST", "/v3/other")):
            self.assertEqual((code(method, path, "unknown"), code(method, path, "writer")), (401, 404), path)

    def test_unknown_token_is_not_reported_as_a_missing_one(self) -> None:
        self.add("monitor")

        missing = json.loads(self.request("GET", "/v1/status").body)
        unknown = json.loads(self.request("GET", "/v1/status", "unknown").body)

        self.assertEqual((missing["code"], unknown["code"]), ("unauthorized", "unauthorized"))
        self.assertIn("this request needs", missing["message"])
        self.assertIn("no token that this node knows", unknown["message"])

    def test_no_route_of_the_daemon_can_be_replaced_by_an_application(self) -> None:
        own = {path for _, path in self.routes() if not path.startswith("/v1/keys")}
        self.assertEqual({path for path in (*own, "/v1/calls", "/ui") if not RESERVED.match(path)}, set())

    def test_root_path_serves_the_web_page_without_a_token(self) -> None:
        self.add("monitor")
        self.assertIn(b"<title>", self.request("GET", "/").body)
        self.assertEqual(self.code("GET", "//v1/status"), 401)

    def test_administrators_see_the_rights_of_all_clients(self) -> None:
        self.add("operator", administer=ALL)
        self.add("shop", read=(b"shop/", b"\xff"))
        rights = json.loads(self.request("GET", "/v1/status", "operator").body)["rights"]
        self.assertEqual(rights["operator"], {"read": [], "write": [], "administer": True})
        self.assertEqual(rights["shop"], {"read": ["shop/", "%FF"], "write": [], "administer": False})

    def test_read_and_write_rights_do_not_allow_administration(self) -> None:
        self.add("user", read=ALL, write=ALL)
        for method, path in self.routes():
            administrative = "/members/" in path or path in ("/v1/transfer", "/v1/snapshot")
            if administrative or (method, path) == ("POST", "/v1/members"):
                response = self.request(method, path, "user")
                self.assertEqual(response.code, 403, (method, path))
                self.assertEqual(json.loads(response.body)["attributes"], {"right": "administer"})

    def test_administer_right_gives_no_access_to_data(self) -> None:
        self.add("operator", administer=ALL)
        self.assertEqual(self.code("POST", "/v1/snapshot", "operator", b"{}"), 200)
        for method, path in (
            ("GET", "/v1/keys/key"),
            ("PUT", "/v1/keys/key"),
            ("GET", "/v1/keys"),
            ("GET", "/v1/backup"),
        ):
            self.assertEqual(self.code(method, path, "operator"), 403, path)


class BodyTests(AccessTestCase):
    """A request body is read only if the client has the right to use it (A-01, A-04)."""

    application = KEYS

    def setUp(self) -> None:
        super().setUp()
        self.resource = client_resource(
            self.node, self.node.application, self.clock, clients=self.clients, pages=Page()
        )

    def status(self, method: str, path: str, name: str = "", **headers: str) -> int:
        """Return the status with which a request is refused before its body is read, or 0 if it is accepted."""
        if name:
            headers["Authorization"] = f"Bearer {self.token(name)}"
        refuse = self.resource.route(head_for(f"{method} {path}".encode(), content_type=JSON, **headers)).refuse
        return 0 if refuse is None else refuse().status

    def test_request_without_the_needed_right_is_refused_before_its_body_is_read(self) -> None:
        self.add("reader", read=ALL)
        self.add("writer", write=(b"app/",))
        self.add("operator", administer=ALL)
        for method, path, anonymous, reader, writer, operator in (
            ("PUT", "/v1/keys/key", 401, 403, 0, 403),
            ("PUT", "/%761/%6beys/key", 401, 403, 0, 403),
            ("POST", "/v1/members", 401, 403, 403, 0),
            ("POST", "/app/x", 401, 403, 403, 403),
            ("GET", "/app/x", 401, 0, 403, 403),
        ):
            found = [self.status(method, path, name) for name in ("", "reader", "writer", "operator")]
            self.assertEqual(found, [anonymous, reader, writer, operator], (method, path))

    def test_foreign_host_or_origin_is_refused_before_the_body_is_read(self) -> None:
        self.assertEqual(self.status("PUT", "/v1/keys/key"), 0)
        self.assertEqual(self.status("PUT", "/v1/keys/key", Host="evil.example"), 421)
        self.assertEqual(self.status("PUT", "/v1/keys/key", Origin="http://evil.example"), 403)

    def test_refusals_are_logged_without_secrets(self) -> None:
        """At most one line is logged in ten seconds, and it contains no token, key or query option."""
        self.add("reader", read=ALL)
        with capturedLogs() as logs:
            for _ in range(5):
                self.status("PUT", "/v1/keys/secret?secret=secret", Authorization="Bearer secret")
            self.clock.advance(10)
            self.status("PUT", "/v1/keys/secret", "reader")
        first, second = map(eventAsText, logs)
        self.assertIn("with 401: the header Authorization", first)
        self.assertIn("with 403: the client reader may not write these keys (4 more", second)
        self.assertNotIn("secret", first + second)
        self.assertNotIn(self.token("reader"), second)


class PrefixTests(AccessTestCase):
    application = KEYS

    def setUp(self) -> None:
        super().setUp()
        self.add("app", read=(b"app/", b"\xff"), write=(b"app/own/",))

    def test_key_access_is_limited_to_the_permitted_prefixes(self) -> None:
        for method, key, status in (
            ("GET", b"app/x", 404),
            ("GET", b"app", 403),
            ("GET", b"apq", 403),
            ("GET", b"\xff\xff", 404),
            ("GET", b"", 403),
            ("PUT", b"app/own/x", 200),
            ("PUT", b"app/x", 403),
            ("DELETE", b"app/own/x", 200),
            ("DELETE", b"app/x", 403),
        ):
            self.assertEqual(self.code(method, "/v1/keys/" + quote(key, safe=""), "app"), status, (method, key))

    def test_application_pages_need_rights_for_all_keys(self) -> None:
        self.assertEqual(self.code("GET", "/app/", "app"), 403)
        self.add("all", read=ALL)
        self.assertEqual((self.code("GET", "/app/", "all"), self.code("POST", "/app/", "all")), (200, 403))


class TokenTests(AccessTestCase):
    application = KEYS

    @pytest.mark.slow
    def test_wrong_token_gets_401(self) -> None:
        """An almost correct token, another scheme and non-ASCII characters are all refused (A-01)."""
        self.add("reader", read=ALL)
        right = self.token("reader")
        for value in ("", "Bearer", "Bearer ", f"Basic {right}", right, f"Bearer {right}x", f"Bearer {right[:-1]}",
                      "Bearer ключ", f"Bearer {right} {right}"):  # fmt: skip
            response = self.request("GET", "/v1/keys", Authorization=value)
            self.assertEqual((response.code, response.headers.getRawHeaders("WWW-Authenticate")),
                             (401, ['Bearer realm="zconsensus"']), value)  # fmt: skip
            self.assertNotIn(right.encode(), response.body)
        self.assertEqual(self.code("GET", "/v1/keys", Authorization=f"bearer  {right}"), 200)

    @pytest.mark.slow
    def test_old_and_new_token_both_work_during_rotation(self) -> None:
        old, new = self.token("old"), self.token("new")
        path = self.write("file", old)
        self.clients.add(Principal("reader", {Right.READ: ALL}), path)

        def valid() -> list[bool]:
            self.clients.refresh()
            return [self.code("GET", "/v1/keys", name) == 200 for name in ("old", "new")]

        self.assertEqual(valid(), [True, False])
        self.write("file", new, old)
        self.assertEqual(valid(), [True, True])
        self.write("file", new)
        self.assertEqual(valid(), [False, True])

    @pytest.mark.slow
    def test_unusable_token_file_revokes_the_token(self) -> None:
        """The node must not become open to everybody when its last token is gone."""
        self.add("reader", read=ALL)
        path = os.path.join(self.directory, "reader")
        revocations: dict[str, Callable[[], object]] = {
            "No such file": lambda: os.remove(path),
            "is empty": lambda: os.truncate(path, 0),
            "one or two lines": lambda: self.write("reader", "secret"),
            "every user": lambda: os.chmod(path, 0o644),
        }
        for reason, revoke in revocations.items():
            with capturedLogs() as logs:
                revoke()
                self.clients.refresh()
                self.clients.refresh()
            [line] = map(eventAsText, logs)
            self.assertIn("The tokens of client reader are revoked", line)
            self.assertIn(reason, line)
            self.assertNotIn("secret", line)
            self.assertEqual([self.code("GET", "/v1/keys", name) for name in ("reader", "")], [401, 401])
            self.assertEqual(self.clients.rights(), {})
            self.write("reader", self.token("reader"))
            self.clients.refresh()
            self.assertEqual(self.code("GET", "/v1/keys", "reader"), 200)

    def test_two_clients_can_swap_their_tokens(self) -> None:
        """The first new token is a duplicate until the second file is reloaded, so two refreshes are needed."""
        self.add("first", read=ALL)
        self.add("second")
        self.write("first", self.token("second"))
        self.write("second", self.token("first"))
        self.clients.refresh()
        self.clients.refresh()
        self.assertEqual([self.code("GET", "/v1/keys", name) for name in ("first", "second")], [403, 200])

    def test_revoking_a_token_aborts_its_open_requests(self) -> None:
        """Idle connections, and requests that use the client's other token, stay open."""
        old, new = self.token("old"), self.token("new")
        self.clients.add(Principal("reader", {Right.READ: ALL}), self.write("file", old, new))
        site = Site(client_resource(self.node, self.node.application, self.clock, clients=self.clients))

        def connect(path: str, token: str) -> StringTransport:
            channel: Any = site.buildProtocol(None)
            channel.timeOut = None
            channel.makeConnection(transport := StringTransport())
            channel.dataReceived(
                f"GET {path} HTTP/1.1\r\nHost: 127.0.0.1\r\nAuthorization: Bearer {token}\r\n\r\n".encode()
            )
            return transport

        idle = connect("/v1/status", old)
        self.node.hold = True
        stream, backup, other = connect("/v1/events", old), connect("/v1/backup", old), connect("/v1/events", new)
        self.assertIn(b"200 OK", stream.value())
        self.write("file", new)
        self.clients.refresh()
        self.assertEqual([each.disconnecting for each in (stream, backup, other, idle)], [True, True, False, False])

    def test_invalid_token_files_are_refused(self) -> None:
        self.add("first")
        for tokens, mode, rule in (
            ((self.token("a"),), 0o604, "every user of this machine"),
            (("short",), 0o600, "one or two lines"),
            ((self.token("a"), self.token("b"), self.token("c")), 0o600, "one or two lines"),
            ((self.token("first"),), 0o600, "also belongs to first"),
        ):
            path = self.write("file", *tokens, mode=mode)
            error = self.assertRaises(ConfigError, self.clients.add, Principal("second", {}), path)
            self.assertIn(rule, str(error))
            self.assertFalse([each for each in tokens if each in str(error)])
        error = self.assertRaises(ConfigError, self.clients.add, Principal("second", {}), "/nowhere")
        self.assertIn("No such file", str(error))

    def test_certificate_identifies_the_client_unless_a_token_is_sent(self) -> None:
        client = Principal("alice", {Right.READ: ALL})
        self.clients.add(client, certificate="alice")
        self.assertIs(self.clients.identify(None, lambda: "alice"), client)
        self.assertIsNone(self.clients.identify(None, lambda: "bob"))
        self.assertIsNone(self.clients.identify(None, lambda: ""))
        self.assertIsNone(self.clients.identify(b"Bearer wrong", lambda: "alice"))

    def test_repr_of_clients_contains_no_token(self) -> None:
        """A repr can end up in a log or a traceback (A-36)."""
        self.add("reader", read=ALL)
        token = self.token("reader")
        self.assertNotIn(token, repr(self.clients) + repr(vars(self.clients)))
