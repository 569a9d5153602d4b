"""The files of the web page."""

from typing import Any

from tests.kits.api import ApiTestCase


class PageTests(ApiTestCase):
    def test_files(self) -> None:
        """Nothing but these files may run in the page, and the browser guesses no types."""
        for path, kind in (
            ("", "text/html"),
            ("page.js", "text/javascript"),
            ("page.css", "text/css"),
            ("icon.svg", "image/svg+xml"),
            ("uplot-license.txt", "text/plain"),
        ):
            answer = self.ask("GET", "/ui/" + path, headers={})
            self.assertEqual(answer.status, 200, path)
            self.assertIn(kind, answer.header("content-type") or "")
            policy = answer.header("content-security-policy") or ""
            self.assertIn("default-src 'none'; script-src 'self';", policy)
            self.assertNotIn("unsafe", policy)

    def test_a_copy_is_good_until_an_upgrade(self) -> None:
        answer = self.ask("GET", "/ui/page.js", headers={})
        tag = answer.header("etag") or ""
        asked: Any = self.http.get("http://127.0.0.1/ui/page.js", headers={"If-None-Match": tag})
        self.http.flush()
        self.assertEqual(self.successResultOf(asked).code, 304)
        self.assertEqual(self.ask("GET", "/ui/page.js", headers={"If-None-Match": '"old"'}).body, answer.body)

    def test_other_paths(self) -> None:
        for path in ("/ui/nothing.js", "/ui/../setup.cfg", "/ui/%2e%2e/_page.py", "/ui/page.js/x"):
            self.expect_error(self.ask("GET", path, headers={}), 404, "not_found")
        self.expect_error(self.ask("DELETE", "/ui/page.js"), 405, "method_not_allowed")

    def test_the_root_leads_to_the_page(self) -> None:
        """By a relative address, which is also right behind a proxy that adds a prefix."""
        for path in ("/", "/?a=b", "/ui"):
            asked: Any = self.http.get(f"http://127.0.0.1{path}", headers={}, allow_redirects=False)
            self.http.flush()
            response = self.successResultOf(asked)
            self.assertEqual((response.code, response.headers.getRawHeaders("location")), (307, ["ui/"]), path)
