"""A long timeout does not keep the store's client at a member that cannot answer."""

from tests.contrib.kits.kv.store_clients import StoreTestCase


class LongQueryTests(StoreTestCase):
    over_http = True

    def test_stale_query_with_a_long_timeout_leaves_a_member_that_cannot_catch_up_after_its_start(self) -> None:
        self.result(self.client.put(b"key", b"value"))
        self.cluster.isolate(self.away)
        self.patch(type(self.away.serving), "has_passed_barrier", False)
        self.assertIsNotNone(self.result(self.other.get(b"key", stale=True, timeout=60), 3.5))
