"""How a client shows a node on loopback that it has the secret of the node's user.

The node's 401 names the address to which it is bound, and a random id of its run. The client's token is derived from
the secret and these two, so it is worthless at another address, and after the node has stopped.
"""

from __future__ import annotations

import re
from typing import Final, NamedTuple
from urllib.parse import urlsplit

from .._util.addresses import is_loopback
from .._util.user_secret import UserSecrets, derived

CHALLENGE_HEADER: Final = b"x-zlayer-challenge"
"""Its value is the address and the id, with a space between them."""
TOKEN_SEPARATOR: Final = b"."
"""A client that has two secrets sends a token for each."""
DEV_HEADER: Final = "_ZCONSENSUS_DEV_HEADER"
"""The variable in which ``zconsensus dev`` names a file for its nodes. They accept the header in it, too."""
_CHALLENGE: Final = re.compile(r"((?:127\.[0-9.]+|\[::1\]):([0-9]+)) ([0-9a-f]{32})")


def token_for(secret: bytes, challenge: bytes) -> bytes:
    """Return the token that answers a challenge."""
    return derived(secret, b"client", challenge)


class Answer(NamedTuple):
    """How to call a node that has asked for the user's secret.

    :param url: the base URL to which alone the token may go.
    :param run: the run for which it holds. A connection from before may lead to the port's former owner.
    :param authorization: the value of the header ``Authorization``.
    """

    url: str
    run: str
    authorization: str


def answer_challenge(url: str, challenge: bytes, secrets: UserSecrets) -> Answer | None:
    """Return the answer to what a base URL has sent; None if that is no challenge, or names another address.

    Otherwise any listener could pass the challenge of a node on, and get a token for that.
    """
    found = _CHALLENGE.fullmatch(challenge.decode("latin-1"))
    if found is None:
        return None
    address, port, run = found.groups()
    parts = urlsplit(url)
    called = parts.netloc.lower()
    is_localhost = f".{called}".endswith(f".localhost:{port}")
    if not is_loopback(address) or not (called == address or is_localhost):
        return None

    if parts.scheme == "http":  # localhost has two addresses; with TLS, the certificate tells which is the node's
        url = parts._replace(netloc=address).geturl()
    token = TOKEN_SEPARATOR.join(token_for(each, challenge) for each in secrets.read())
    return Answer(url, run, f"Bearer {token.decode()}")
