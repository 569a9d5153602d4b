"""An application whose commands the tests of ``zconsensus log`` decode."""

import attrs

from tests.kits.applications.configured import Counter
from zlayer_consensus import Application
from zlayer_consensus._encoding.raft_types import declare_raft_types


@attrs.frozen
class Order:
    """A request."""

    item: str
    count: int
    note: bytes = b""


ORDERS = declare_raft_types(request=Order, response=int)
orders = Application(Counter, types=ORDERS)
