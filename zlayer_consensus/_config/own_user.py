"""The clients of a listener on loopback that was given none: the programs of the node's operating-system user."""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from twisted.logger import Logger

from .._access.challenge import DEV_HEADER, TOKEN_SEPARATOR, token_for
from .._access.rights import ANYBODY, Principal
from .._util.user_secret import ListenerSecrets
from ..tls import bearer_token
from .clients import Clients

_REFUSAL: Final = (
    "this node names no clients, so it serves only its own user's programs, if they call it without a proxy; "
    "zconsensus token ADDRESS prints a header for curl, which holds only at that node, and until it stops. "
)
_WAYS_OUT: Final = (
    "For other callers, set allow_anonymous = true in [listen], or name them in [clients.NAME]. Once one is named, "
    "the user's own programs, zconsensus and Prometheus need tokens as well"
)
_WAY_OUT_OF_DEV: Final = "For other callers, such as a browser, run zconsensus dev with --allow-anonymous"

_log = Logger("zlayer_consensus.daemon")


class OwnUser(Clients):
    """Gives all rights to whoever answers the node's challenge."""

    def __init__(self) -> None:
        super().__init__()
        self.address = ""
        """The IP address and the port of the listener, while it has them. Before and after, anybody may."""
        self.refusal = _REFUSAL + _WAYS_OUT
        """The message for a caller without a valid token."""
        self._run = secrets.token_hex(16)
        self._secrets = ListenerSecrets("listen.client", _log)

        if DEV_HEADER in os.environ:
            self.refusal = _REFUSAL + _WAY_OUT_OF_DEV
            # A program that the application has started inherits the variable, and may outlive the file.
            with suppress(FileNotFoundError), open(os.environ[DEV_HEADER], "rb") as file:
                self._admit(file.read().split()[-1])

    def __bool__(self) -> bool:
        return True

    def challenge(self) -> bytes:
        """Return what a client derives its token from. Tokens of former secrets stay valid for this run.

        The secret is read only here, so a listener that nobody calls makes no file.
        """
        challenge = f"{self.address} {self._run}".encode()
        for secret in self._secrets.read():
            self._admit(token_for(secret, challenge))
        return challenge

    def identify(self, authorization: bytes | None, certificate: Callable[[], str]) -> Principal | None:
        """See :class:`Clients`."""
        for token in bearer_token(authorization or b"").split(TOKEN_SEPARATOR, 1):
            client = self._by_token.get(self._digest(token))
            if client is not None:
                return client
        return None

    def _admit(self, token: bytes) -> None:
        self._by_token[self._digest(token)] = ANYBODY
