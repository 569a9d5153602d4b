"""etcd's protocol, from the bytes of a request to those of its response, on a simulated cluster."""

from typing import Any

from tests.kits.etcd_wire import NATIVE, EtcdCase, Wire, b64
from zlayer_consensus.kv import MAX_KEY_BYTES

ALL = {"key": "AA==", "range_end": "AA=="}


def without_header(value: dict[str, Any]) -> dict[str, Any]:
    return {name: each for name, each in value.items() if name != "header"}


class KeyTests(EtcdCase):
    def test_put_range_and_delete(self) -> None:
        first, second = str(self.put("a", "1")), str(self.put("a", "2"))
        kv = {"key": "YQ==", "create_revision": first, "mod_revision": second, "version": "2", "value": "Mg=="}
        header = {
            "cluster_id": str(int.from_bytes(self.node.cluster_id[:8])),
            "member_id": str(self.node.node_id),
            "revision": second,
            "raft_term": str(self.node.metrics().term),
        }
        for prefix in ("/v3", "/v3beta", "/v3alpha"):
            wire = self.ask(f"{prefix}/kv/range", {"key": "YQ=="})
            self.assertEqual(wire.json, {"header": header, "kvs": [kv], "count": "1"})
            self.assertFalse(wire.is_chunked)
        deleted = self.call("kv/deleterange", {"key": "YQ==", "prevKv": True})
        self.assertEqual(without_header(deleted), {"deleted": "1", "prev_kvs": [kv]})
        for path in ("kv/deleterange", "kv/range"):
            self.assertEqual(without_header(self.call(path, {"key": "YQ=="})), {})

    def test_value_of_one_and_a_half_mebibytes(self) -> None:
        key, value = "k" * MAX_KEY_BYTES, bytes(3 << 19)
        self.put(key, value)
        self.assertEqual(self.call("kv/range", {"key": b64(key)})["kvs"][0]["value"], b64(value))
        for size in (1600 << 10, 3 << 20):
            wire = self.ask("kv/put", {"key": "YQ==", "value": b64(bytes(size))})
            self.assertEqual((wire.status, wire.json["message"]), (400, "etcdserver: request is too large"))

    def test_nested_transaction(self) -> None:
        create = {
            "compare": [{"key": "YQ==", "target": "CREATE", "create_revision": "0"}],
            "success": [{"request_put": {"key": "YQ==", "value": "MQ=="}}],
        }
        txn = {"compare": [{"key": "YQ==", "target": "VALUE", "value": "MQ=="}], "failure": [{"request_txn": create}]}
        answer = self.call("kv/txn", txn)
        put = {"response_put": {"header": {"revision": answer["header"]["revision"]}}}
        nested = {"response_txn": {"header": {}, "succeeded": True, "responses": [put]}}
        self.assertEqual(without_header(answer), {"responses": [nested]})
        self.assertEqual(without_header(self.call("kv/txn", txn)), {"succeeded": True})

    def test_large_range_is_streamed(self) -> None:
        for number in range(5):
            self.put(f"k{number}", bytes(600_000))
        for options, keys, more in (({}, 5, None), ({"limit": 4, "serializable": True}, 4, True)):
            wire = self.ask("kv/range", ALL | options)
            self.assertTrue(wire.is_chunked)
            self.assertEqual([kv["key"] for kv in wire.json["kvs"]], [b64(f"k{each}") for each in range(keys)])
            self.assertEqual((wire.json["count"], wire.json.get("more")), ("5", more))


class LeaseTests(EtcdCase):
    def test_life_of_a_lease(self) -> None:
        lease = {"ID": "77"}
        self.assertEqual(without_header(self.call("lease/grant", {"TTL": 20, "ID": 77})), lease | {"TTL": "20"})
        self.put("a", lease="77")
        self.assertEqual(without_header(self.call("lease/keepalive", lease)["result"]), lease | {"TTL": "20"})
        for prefix in ("lease", "kv/lease"):
            left = self.call(f"{prefix}/timetolive", lease | {"keys": True})
            self.assertEqual(without_header(left), lease | {"TTL": "19", "grantedTTL": "20", "keys": ["YQ=="]})
            self.assertEqual(self.call(f"{prefix}/leases")["leases"], [lease])
        self.assertEqual(without_header(self.call("kv/lease/revoke", lease)), {})
        self.assertEqual(without_header(self.call("lease/keepalive", lease)["result"]), lease)
        self.assertEqual(without_header(self.call("lease/timetolive", lease)), lease | {"TTL": "-1"})
        self.assertEqual(without_header(self.call("lease/leases")), {})
        text = "etcdserver: requested lease not found"
        wire = self.ask("lease/revoke", lease)
        self.assertEqual((wire.status, wire.json), (404, {"error": text, "code": 5, "message": text}))
        wire = self.ask("lease/revoke", lease, NATIVE)
        self.assertEqual((wire.status, wire.json["code"]), (404, "lease_not_found"))


class WatchTests(EtcdCase):
    def test_messages(self) -> None:
        first = self.put("a/x", "1")
        wire = self.watch("a/", range_end=b64("a0"), start_revision=first, prev_kv=True, watch_id=7)
        self.cluster.run(0.1)
        self.put("b")
        self.call("kv/deleterange", {"key": b64("a/x")})
        self.cluster.run(0.5)
        kv = {"key": b64("a/x"), "create_revision": str(first), "mod_revision": str(first), "version": "1"}
        kv["value"] = "MQ=="
        deletion = {"type": "DELETE", "kv": {"key": b64("a/x"), "mod_revision": str(first + 2)}, "prev_kv": kv}
        self.assertEqual(
            [without_header(each["result"]) for each in wire.messages],
            [
                {"watch_id": "7", **each}
                for each in ({"created": True}, {"events": [{"kv": kv}]}, {"events": [deletion]})
            ],
        )
        self.assertEqual((wire.is_complete, self.stores[self.node.node_id].watches), (False, 1))
        wire.hang_up()
        self.assertEqual(self.stores[self.node.node_id].watches, 0)


class ClusterTests(EtcdCase):
    def test_version_ignores_a_body(self) -> None:
        """Patroni sends one with its GET, and does not start without the version."""
        wire = Wire(
            self.sites[self.node.node_id], b"GET /version HTTP/1.1\r\nHost: localhost\r\nContent-Length: 2\r\n\r\n{}"
        )
        self.cluster.until(lambda: wire.is_complete)
        wire.hang_up()
        self.assertEqual((wire.status, wire.json), (200, self.call("/version", None)))

    def test_version_members_and_status(self) -> None:
        self.assertEqual(self.call("/version", None), {"etcdserver": "3.5.1", "etcdcluster": "3.5.0"})
        members = self.call("cluster/member/list", {})
        self.assertNotIn("revision", members["header"])
        urls = {"peerURLs": [f"http://{self.cluster.address(2)}"], "clientURLs": ["http://client2:8000"]}
        self.assertEqual(members["members"][1], {"ID": "2", "name": "node-2", **urls})
        status = self.call("maintenance/status")
        self.assertEqual((status["leader"], status["version"]), (str(self.lead.node_id), "3.5.1"))


class MountedKeyTests(KeyTests):
    mounted = True


class MountedWatchTests(WatchTests):
    mounted = True
