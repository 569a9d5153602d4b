"""The soak test of ``tests.acceptance.memory`` for the store, with watches, leases and gRPC.

``python -m tests.contrib.acceptance.memory --rounds 100``
"""

from __future__ import annotations

import json
import sys
import time
from typing import Any

from h2.connection import H2Connection

from tests.acceptance._harness import WAIT_TIMEOUT
from tests.acceptance.memory import CONNECTIONS, VALUE_BYTES, MemorySoak, main
from tests.contrib.kits.kv.etcd_wire import b64
from tests.kits.system import ClusterFailed
from tests.kits.web.grpc import framed, request_headers

from ._store import Store

__all__ = ["StoreSoak"]


def _grpc_calls() -> bytes:
    """Return the start of an HTTP/2 connection with a watch, an unread response, an incomplete message and resets."""
    client = H2Connection()
    client.initiate_connection()
    watch = ("Watch/Watch", framed(b"\n\x0c\n\x04key/\x12\x04key0"))
    calls = [watch, ("KV/Range", framed(b"\n\x05large")), ("KV/Put", framed(bytes(VALUE_BYTES))[:16_000])]
    for number, (path, data) in enumerate([*calls, *[watch] * 10]):
        stream_id = client.get_next_available_stream_id()
        client.send_headers(stream_id, request_headers(f"/etcdserverpb.{path}"))
        client.send_data(stream_id, data)
        if number >= len(calls):
            client.reset_stream(stream_id)
    return client.data_to_send()


class StoreSoak(MemorySoak):
    large_path = "/v1/kv/large"

    def _unread_requests(self) -> list[bytes]:
        watch = json.dumps({"create_request": {"key": b64("key/"), "range_end": b64("key0")}}).encode()
        head = b"POST /v3/watch HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n" % len(watch)
        return [head + watch, *super()._unread_requests(), _grpc_calls()]

    async def _round(self) -> None:
        started = time.monotonic()
        for _ in range(CONNECTIONS):
            self._call("lease/grant", {"TTL": 2})
        await super()._round()
        while self._call("lease/leases", {}).get("leases"):
            if time.monotonic() > started + 5 * WAIT_TIMEOUT:
                raise ClusterFailed("the leases do not expire")
            await self._harness.sleep(0.2)

    async def _use_application(self) -> None:
        for number in range(CONNECTIONS):
            lease = self._call("lease/grant", {"TTL": 600})["ID"]
            self._call("kv/put", {"key": b64(f"key/{number}"), "lease": lease})
            self._call("lease/revoke", {"ID": lease})

    def _call(self, path: str, value: Any) -> Any:
        status, body = self._request("POST", f"/v3/{path}?timeout=60", json.dumps(value).encode())
        if status != 200:
            raise ClusterFailed(f"{path}: {status} {body!r}")
        return json.loads(body)


if __name__ == "__main__":
    sys.exit(main(StoreSoak, Store()))
