"""The requests with which the scenarios use the key-value store."""

from __future__ import annotations

import json
from base64 import b64decode
from collections.abc import Mapping, Sequence
from typing import Any
from urllib.parse import quote

from tests.acceptance._harness import Harness
from tests.acceptance._http import NoResponse, Request, Response
from tests.acceptance._keys import JSON, Contents, Keys, as_text
from tests.acceptance._monitor import Violation
from tests.kits.applications.keys import Entry

__all__ = ["Store"]


def _path(key: str) -> str:
    return "/v1/kv/" + quote(key, safe="")


class Store(Keys):
    application = "kv"

    def put(self, key: str, value: bytes, options: str = "") -> Request:
        return Request("PUT", _path(key) + options, value)

    def put_as_body(self, key: str, value: bytes, options: str = "") -> Request:
        return self.put(key, value, options)

    def put_all(self, values: Mapping[str, bytes], options: str = "") -> Request:
        puts = [{"request_put": {"key": as_text(key), "value": as_text(value)}} for key, value in values.items()]
        body = json.dumps({"success": puts}).encode()
        return Request("POST", f"/v3/kv/txn{options}", body, {**JSON, "X-ZLayer-Errors": "native"})

    def delete(self, key: str, options: str = "") -> Request:
        return Request("DELETE", _path(key) + options)

    def get(self, key: str, options: str = "") -> Request:
        return Request("GET", _path(key) + options)

    def scan(self, start: str, limit: int, options: str = "") -> Request:
        return Request("GET", f"/v1/kv{options}{'&' if options else '?'}limit={limit}&start={quote(start)}")

    def version_in(self, response: Response) -> int:
        return int(response.value["version"])

    def is_result(self, response: Response) -> bool:
        return response.code in (200, 404)

    def entry_in(self, response: Response, key: str) -> Entry | None:
        if response.code == 404:
            return None
        return Entry(key.encode(), response.body, int(response.headers["x-zlayer-version"]))

    def entries_in(self, response: Response) -> Sequence[Entry]:
        return [Entry(b64decode(kv["key"]), b64decode(kv["value"]), kv["version"]) for kv in response.value["kvs"]]

    def contents(self, status: Mapping[str, Any]) -> Contents | None:
        store = status["application_status"].get("store")
        # An empty store has the revision 1.
        return Contents(store["digest"], store["keys"], store["revision"] - 1) if store else None

    async def release_space(self, harness: Harness) -> None:
        """Compact the history, which still holds the deleted values."""
        node_id = await harness.leader()
        revision = (await harness.monitor.status(node_id))["application_status"]["store"]["revision"]
        try:
            response = await harness.http.post(node_id, "/v3/kv/compaction", {"revision": revision}, timeout=20)
        except NoResponse:
            return
        if response.code not in (200, 410, 421, 503, 504):
            raise Violation(f"a compaction was refused: {response.code} {response.body!r}")
