"""The clients that the configuration names: how the node recognises them, and what they may do."""

from __future__ import annotations

import secrets
from collections.abc import Callable
from hashlib import blake2b
from urllib.parse import quote

import attrs
from twisted.logger import Logger

from .._access.rights import ANYBODY, Principal, Right
from ..errors import ConfigError
from ..status import ClientRights
from ..tls import bearer_token, read_tokens, stamp_of

_log = Logger("zlayer_consensus.daemon")


@attrs.define
class _TokenFile:
    client: Principal
    path: str
    stamp: object
    digests: list[bytes]
    problem: str = ""
    """Why the file cannot be used, as it was last logged."""


class Clients:
    """Recognises clients by a token or by the name in their certificate. Without any client, everybody may do anything.

    Tokens themselves are not kept, only digests under a random key. So no traceback or dump shows a token, and the
    timing of a lookup reveals nothing about one.
    """

    def __init__(self) -> None:
        self._key = secrets.token_bytes(32)
        self._files: list[_TokenFile] = []
        self._by_token: dict[bytes, Principal] = {}
        self._by_certificate: dict[str, Principal] = {}
        self._subscribers: list[Callable[[], object]] = []

    def __bool__(self) -> bool:
        return bool(self._files or self._by_certificate)

    def __repr__(self) -> str:
        return f"Clients({', '.join(sorted(self.rights()))})"

    def add(self, client: Principal, token: str = "", certificate: str = "") -> None:
        """Add a client.

        :param token: path of a file with its token, or with two on two lines while one replaces the other. An empty
            file has none. :meth:`refresh` reads the file again when it changes.
        :param certificate: the common name in its certificate, which the listener has verified.
        :raises ConfigError: if the file cannot be used, or another client has the same token or certificate.
        """
        if certificate:
            if certificate in self._by_certificate:
                raise ConfigError(
                    "certificate", certificate, f"also belongs to {self._by_certificate[certificate].name}"
                )
            self._by_certificate[certificate] = client
        if token:
            file = _TokenFile(client, token, stamp_of(token), [])
            self._load(file)
            self._files.append(file)

    def without_tokens(self) -> list[str]:
        """Return the names of the clients whose token files have no valid token."""
        return [each.client.name for each in self._files if not each.digests]

    def rights(self) -> dict[str, ClientRights]:
        """Return the rights of the clients that have a token or certificate, with the keys of the configuration."""
        clients = [*(each.client for each in self._files if each.digests), *self._by_certificate.values()]
        return {
            each.name: ClientRights(
                read=tuple(quote(prefix, "/") for prefix in each.rights.get(Right.READ, ())),
                write=tuple(quote(prefix, "/") for prefix in each.rights.get(Right.WRITE, ())),
                administer=each.may(Right.ADMINISTER),
            )
            for each in clients
        }

    def operators_token(self) -> str:
        """Return the path of the file with the token of a client that may administer, or an empty string.

        If there are several such clients, choose the one with the most other rights.
        """
        files = [each for each in self._files if each.digests and each.client.may(Right.ADMINISTER)]
        best = max(files, key=lambda each: sum(map(each.client.may, Right)), default=None)
        return best.path if best else ""

    def issue_token(self, client: Principal) -> str:
        """Return a new token for a client. It is valid as long as this process runs."""
        token = secrets.token_hex(32)
        self._by_token[self._digest(token.encode())] = client
        return token

    def identify(self, authorization: bytes | None, certificate: Callable[[], str]) -> Principal | None:
        """Return the client of a request, or None if it is unknown.

        :param authorization: the header ``Authorization``. If there is one, only its token counts.
        :param certificate: returns the common name in the client's certificate, or an empty string.
        """
        if not (self._files or self._by_certificate):
            return ANYBODY
        if authorization is None:
            return self._by_certificate.get(certificate()) if self._by_certificate else None
        return self._by_token.get(self._digest(bearer_token(authorization)))

    def _digest(self, token: bytes) -> bytes:
        return blake2b(token, key=self._key).digest()

    def subscribe(self, callback: Callable[[], object]) -> None:
        """Call ``callback`` whenever tokens have been revoked."""
        self._subscribers.append(callback)

    def refresh(self) -> None:
        """Read the token files that have changed. A file that is missing or cannot be used revokes its tokens."""
        before = dict(self._by_token)
        for file in self._files:
            stamp = stamp_of(file.path)
            # A problem may end without a change of the file, as when the process was out of descriptors.
            if stamp != file.stamp or file.problem:
                file.stamp = stamp
                self._reload(file)
        # A token that has moved to another client has lost the rights of the first.
        if any(self._by_token.get(digest) is not client for digest, client in before.items()):
            for callback in self._subscribers:
                callback()

    def _reload(self, file: _TokenFile) -> None:
        name = file.client.name
        path = file.path
        try:
            self._load(file)
        except ConfigError as error:
            self._replace(file, [])
            if error.rule != file.problem:
                _log.warn(
                    "The tokens of client {name} are revoked, because {path} {rule}. The node will not start again "
                    "like this: correct the file, or leave an empty one",
                    name=name,
                    path=path,
                    rule=error.rule,
                )
            file.problem = error.rule
            return
        file.problem = ""
        if file.digests:
            _log.info("The tokens of client {name} are those now in {path}", name=name, path=path)
        else:
            _log.warn("The tokens of client {name} are revoked, because {path} is empty", name=name, path=path)

    def _load(self, file: _TokenFile) -> None:
        digests = [self._digest(token) for token in read_tokens("token", file.path)]
        for each in digests:
            if (owner := self._by_token.get(each, file.client)) is not file.client:
                raise ConfigError("token", file.path, f"has a token that also belongs to {owner.name}")
        self._replace(file, digests)

    def _replace(self, file: _TokenFile, digests: list[bytes]) -> None:
        for each in file.digests:
            del self._by_token[each]
        file.digests = digests
        self._by_token.update(dict.fromkeys(digests, file.client))
