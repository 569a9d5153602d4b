from collections.abc import Iterator

import pytest

from tests.kits.real_nodes.served_node import served
from zlayer_consensus.contrib import kv
from zlayer_consensus.contrib.kv import blocking


@pytest.fixture(scope="package")
def address() -> Iterator[str]:
    """The client address of a key-value store."""
    with served(kv.APPLICATION) as address:
        yield address


@pytest.fixture
def client(address: str) -> Iterator[blocking.KeyValueClient]:
    """A client of the store, which is empty."""
    with blocking.KeyValueClient([address], timeout=60) as client:
        client.delete_prefix("")
        yield client
