"""Lets requests that are written by hand into a node on loopback that serves only its own user."""

from __future__ import annotations

from contextlib import closing
from http.client import HTTPConnection

from zlayer_consensus._access.challenge import CHALLENGE_HEADER, answer_challenge
from zlayer_consensus._util.user_secret import UserSecrets

OPEN_TO_CLIENTS = {"allow_anonymous": True}
OPEN_TO_PEERS = {"peer": {"insecure": True}}
"""The arguments ``listen`` and ``tls`` of a node behind a relay, or of one that gets recorded requests."""


def header_for(challenge: bytes) -> dict[str, str]:
    """Return the header that answers a challenge; none for an empty one."""
    address = challenge.decode().partition(" ")[0]
    answer = answer_challenge(f"http://{address}", challenge, UserSecrets())
    return {} if answer is None else {"Authorization": answer.authorization}


def own_header(address: str) -> dict[str, str]:
    """Return the header that the node at an address asks for, if it does. This blocks."""
    with closing(HTTPConnection(address, timeout=60)) as connection:
        connection.request("GET", "/v1/status")
        return header_for(connection.getresponse().getheader(CHALLENGE_HEADER.decode(), "").encode())
