"""Tests for serving the files of the web page."""

from typing import Any

from tests.kits.web.api import ApiTestCase


class PageTests(ApiTestCase):
    def test_page_files_have_a_content_type_and_a_strict_security_policy(self) -> None:
        """The page must not be able to run any other script."""
        for path, kind in (
            ("", "text/html"),
            ("page.js", "text/javascript"),
            ("page.css", "text/css"),
            ("icon.svg", "image/svg+xml"),
            ("uplot-license.txt", "text/plain"),
        ):
            response = self.request("GET", "/ui/" + path, headers={})
            self.assertEqual(response.status, 200, path)
            self.assertIn(kind, response.header("content-type") or "")
            policy = response.header("content-security-policy") or ""
            self.assertIn("default-src 'none'; script-src 'self';", policy)
            self.assertNotIn("unsafe", policy)

    def test_matching_etag_gets_304(self) -> None:
        response = self.request("GET", "/ui/page.js", headers={})
        tag = response.header("etag") or ""
        pending: Any = self.http.get("http://127.0.0.1/ui/page.js", headers={"If-None-Match": tag})
        self.http.flush()
        self.assertEqual(self.successResultOf(pending).code, 304)
        self.assertEqual(self.request("GET", "/ui/page.js", headers={"If-None-Match": '"old"'}).body, response.body)

    def test_unknown_files_path_traversal_and_delete_are_refused(self) -> None:
        for path in ("/ui/nothing.js", "/ui/../setup.cfg", "/ui/%2e%2e/_page.py", "/ui/page.js/x"):
            self.assert_error(self.request("GET", path, headers={}), 404, "not_found")
        self.assert_error(self.request("DELETE", "/ui/page.js"), 405, "method_not_allowed")

    def test_root_redirects_to_the_page(self) -> None:
        """The location is relative, so it also works behind a proxy that adds a prefix."""
        for path in ("/", "/?a=b", "/ui"):
            pending: Any = self.http.get(f"http://127.0.0.1{path}", headers={}, allow_redirects=False)
            self.http.flush()
            response = self.successResultOf(pending)
            self.assertEqual((response.code, response.headers.getRawHeaders("location")), (307, ["ui/"]), path)
