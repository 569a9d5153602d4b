"""Clients that are copied by pickling."""

from __future__ import annotations

import pickle
from typing import Any

from tests.kits.real_nodes.served_node import served
from zlayer_consensus import Application, blocking


def copied(client: Any) -> Any:
    return pickle.loads(pickle.dumps(client))


def assert_copy_has_a_session_of_its_own(application: Application[Any, Any, Any], add_one: Any) -> None:
    with served(application) as address, blocking.ApplicationClient(application, [address], timeout=60) as client:
        assert client.propose(add_one) == 1
        with copied(client.at(address)) as copy:
            assert [each.propose(add_one) for each in (copy, client)] == [2, 3]
