"""Calls in JSON to a ``Cluster``, as ``curl`` and the command line send them."""

from __future__ import annotations

import json
from collections.abc import Coroutine
from io import BytesIO
from typing import Any

import treq
from treq.client import HTTPClient
from twisted.internet.defer import Deferred
from twisted.internet.task import Cooperator
from twisted.web.client import FileBodyProducer

from zlayer_consensus._calls.protocol import ANY_IN_JSON
from zlayer_consensus.client._calls import Calls, unparsed
from zlayer_consensus.testing import Cluster

_TIMEOUT = 10


def send_json(cluster: Cluster[Any, Any, Any], call: dict[str, Any], *, is_query: bool = False) -> Any:
    """Send a call such as ``{"Pay": {"cents": 1}}``, and return its result."""
    client = cluster.twisted_client()
    calls = Calls(client._calls._cluster.connection, ANY_IN_JSON)
    data = json.dumps(call).encode()

    sending: Coroutine[Any, Any, Any]
    if is_query:
        sending = calls.query(data, _TIMEOUT, False, unparsed)
    else:
        sending = calls.propose(data, _TIMEOUT, unparsed)
    try:
        return json.loads(cluster.wait(Deferred.fromCoroutine(sending)).body)
    finally:
        cluster.wait(client.close())


def post_json(cluster: Cluster[Any, Any, Any], node_id: int, name: str, arguments: dict[str, Any]) -> Any:
    """Post a call to one node, and return the body of the response."""
    client = HTTPClient(cluster._client_arguments(None)[0].agent())
    cooperator = Cooperator(scheduler=lambda work: cluster.clock.callLater(0, work))
    body = FileBodyProducer(BytesIO(json.dumps(arguments).encode()), cooperator)
    url = f"http://node{node_id}:8000/v1/calls/{name}"
    posting = client.post(url, data=body, headers={"content-type": "application/json"})
    return cluster.wait(posting.addCallback(treq.json_content))
