"""Tests that unusual requests get the same responses as from etcd. ``tests/contrib/differential`` finds such cases."""

from tests.contrib.kits.kv.etcd_wire import EtcdCase


class EdgeCaseTests(EtcdCase):
    def test_negative_maximum_revision_matches_no_key(self) -> None:
        self.put("a")
        for bound in ("max_mod_revision", "max_create_revision"):
            found = self.call("kv/range", {"key": "YQ==", bound: -1})
            self.assertEqual((found.get("kvs"), found["count"]), (None, "1"))

    def test_zero_and_negative_revisions_are_reported_as_already_compacted(self) -> None:
        revision = self.put("a")
        self.call("kv/compaction", {"revision": revision})
        for earlier in (0, -1):
            self.assertEqual(self.request("kv/compaction", {"revision": earlier}).json["code"], 11)
        wire = self.watch("a", start_revision=-1)
        self.cluster.run(0.1)
        self.assertEqual(wire.messages[-1]["result"]["compact_revision"], str(revision))
        wire.hang_up()

    def test_malformed_fields_are_refused_even_if_they_have_no_effect(self) -> None:
        revision = self.put("a")
        for path, body in (
            ("kv/range", {"key": "YQ==", "limit": "05"}),
            ("kv/range", {"key": "YQ==", "sort_order": 1 << 31}),
            ("kv/compaction", {"revision": revision, "physical": "yes"}),
            ("kv/txn", {"compare": [{"key": "YQ==", "target": "MOD", "version": "five"}]}),
            ("kv/txn", {"success": [{"request_range": {"key": "YQ==", "serializable": 1}}]}),
            ("watch", {"create_request": {"key": "YQ==", "fragment": 1}}),
        ):
            self.assertEqual(self.request(path, body).status, 400, body)
