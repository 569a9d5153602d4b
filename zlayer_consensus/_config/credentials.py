"""Loads the certificates and tokens that a node's configuration names, for the node or for a program that calls it."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from typing import NamedTuple, TypeVar
from urllib.parse import unquote_to_bytes

from msgspec import UNSET

from .._access.rights import Principal, Right
from .._encoding.checked import InvalidValue
from .._util.variables import names_variable
from ..errors import ConfigError
from ..tls import ClientTls, ListenerTls, PeerTls
from .clients import Clients
from .file import Sources, read_document, tables_of
from .tables import ConfigFile, TlsFiles

_Tls = TypeVar("_Tls", bound=ListenerTls)


class CallerSettings(NamedTuple):
    """What a node's configuration says about calling its cluster.

    :param addresses: the members' addresses for clients, this node's first.
    :param token_file: the path of the token of a client that may administer; empty if there is none.
    """

    addresses: list[str]
    tls: ClientTls | None
    token_file: str


def caller_settings(path: str) -> CallerSettings:
    """Read from a node's configuration file how to call its cluster. The node's private keys are not read.

    :raises ConfigFileError: if the file cannot be read, or a setting has an error.
    """
    document, sources = read_document(path, os.environ)
    try:
        file = tables_of(document)
        tls = None
        if file.tls.client != TlsFiles():
            listener = client_tls_of(file.tls.client, sources, with_key=False)
            trusted = peer_tls_of(file.tls.peer, sources, with_key=False) if file.tls.peer.certificate else listener
            tls = listener.for_callers(trusted.authority, trusted.crl)
        clients = clients_of(file, sources)
    except InvalidValue as error:
        raise sources.error(error.key, error.value, error.rule) from None
    node = file.node
    members = file.cluster.members
    own = [each for each in members if (each.name == node.name != "") or (each.node_id == node.id != 0)]
    addresses = dict.fromkeys([file.advertise.client, *(each.client_address for each in (*own, *members))])
    return CallerSettings(list(filter(None, addresses)), tls, clients.operators_token() if clients else "")


def peer_tls_of(files: TlsFiles, sources: Sources, with_key: bool) -> PeerTls:
    """Load ``[tls.peer]``.

    :raises InvalidValue: if a file is missing or cannot be used.
    """
    return _tls(partial(PeerTls, with_key=with_key), "peer", files, ("certificate", "key", "authority"), sources)


def client_tls_of(files: TlsFiles, sources: Sources, with_key: bool) -> ListenerTls:
    """Load ``[tls.client]``, as :func:`peer_tls_of` loads the other table."""
    return _tls(partial(ListenerTls, with_key=with_key), "client", files, ("certificate", "key"), sources)


def _tls(
    kind: Callable[..., _Tls], listener: str, files: TlsFiles, required: tuple[str, ...], sources: Sources
) -> _Tls:
    """Read certificate, key, authority and revocation list."""
    for key in required:
        if not getattr(files, key):
            rule = "is missing; it must be a file in PEM format, relative to this file"
            raise InvalidValue(f"tls.{listener}.{key}", UNSET, rule)
    paths = [sources.resolve_credential(path) for path in (files.certificate, files.key, files.authority, files.crl)]
    try:
        return kind(*paths)
    except ConfigError as error:
        raise InvalidValue(f"tls.{listener}.{error.field}", getattr(files, error.field), error.rule) from None


def clients_of(file: ConfigFile, sources: Sources) -> Clients | None:
    """Return the clients, with the tokens from their files."""
    clients = Clients()
    for name, table in file.clients.items():
        key = f"clients.{name}"
        if not table.token and not table.certificate:
            rule = "is missing; it must be a file with the client's token, unless it has a certificate"
            raise InvalidValue(f"{key}.token", UNSET, rule)
        if table.certificate and not file.tls.client.authority:
            rule = "needs an authority in [tls.client] that has issued it"
            raise InvalidValue(f"{key}.certificate", table.certificate, rule)
        rights = {
            Right.READ: tuple(map(unquote_to_bytes, table.read)),
            Right.WRITE: tuple(map(unquote_to_bytes, table.write)),
            Right.ADMINISTER: (b"",) if table.administer else (),
        }
        path = sources.resolve_credential(table.token)
        try:
            clients.add(Principal(name, rights), path, table.certificate)
        except ConfigError as error:
            rule = error.rule
            if error.field == "token" and not (names_variable(path) or os.path.exists(path)):
                rule = f"must name a file with the token, or a variable as env:NAME; the file that it names {rule}"
            raise InvalidValue(f"{key}.{error.field}", getattr(table, error.field), rule) from None
    return clients or None
