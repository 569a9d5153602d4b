"""The store's client in front of a fake cluster."""

from typing import Any

from tests.kits.web.fake_cluster import ClientTestCase
from zlayer_consensus.contrib.kv import APPLICATION, KeyValueClient


class StoreClientTestCase(ClientTestCase):
    application = APPLICATION
    client: KeyValueClient

    def make(self, *addresses: str, **options: Any) -> KeyValueClient:
        return KeyValueClient(self.clock, addresses, agent=self.cluster, **options)
