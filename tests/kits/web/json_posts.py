"""Requests in JSON to a real node."""

from __future__ import annotations

import json
from typing import Any
from urllib.error import HTTPError
from urllib.request import Request, urlopen

from tests.kits.real_nodes.own_user import own_header


def post(address: str, path: str, body: object = "", **headers: str) -> tuple[int, Any]:
    data = body.encode() if isinstance(body, str) else json.dumps(body).encode()
    try:
        response = urlopen(
            Request(
                f"http://{address}/v1/{path}",
                data,
                {"Content-Type": "application/json", **own_header(address), **headers},
            )
        )
    except HTTPError as error:
        response = error
    with response:
        return response.status, json.load(response)
