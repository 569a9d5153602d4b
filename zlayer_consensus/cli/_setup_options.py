"""The options with which ``init`` and ``restore`` describe new nodes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import click

from .._config.tables import application_rule, text_rule
from .._plugins import application_choices
from ._certs import check_name
from ._templates import (
    OPERATOR,
    Client,
)


def _clients(_ctx: click.Context, _param: click.Parameter, given: Sequence[str]) -> list[Client]:
    """Parse the ``--token`` options, ``NAME:RIGHT,…``. A ``NAME`` alone may read and write all keys."""
    clients: list[Client] = []
    for each in given:
        name, colon, rights = each.partition(":")
        check_name(name)
        if name in [client.name for client in clients]:
            raise click.BadParameter(f"{name} is given twice; separate its rights with commas")
        if each == OPERATOR.name:
            clients.append(OPERATOR)
            continue
        prefixes: dict[str, list[str]] = {"read": [], "write": [], "administer": []}
        if not colon:
            rights = "read,write"
        for right in filter(None, rights.split(",")):
            kind, equals, prefix = right.partition("=")
            if kind not in prefixes or (kind == "administer" and equals):
                raise click.BadParameter(f"{right!r} is not read, write, read=PREFIX, write=PREFIX or administer")
            if equals and not prefix:  # as from a shell variable that is not set
                raise click.BadParameter(f"{right!r} of {name} has no prefix; for all keys, write {kind} alone")
            if prefix and text_rule(prefix):
                raise click.BadParameter(f"{right!r} of {name} has bytes that are not text; write each as %XX")
            prefixes[kind].append(prefix)
        clients.append(Client(name, prefixes["read"], prefixes["write"], bool(prefixes["administer"])))
    return clients


def _application(_ctx: click.Context, _param: click.Parameter, given: str | None) -> str:
    """Check the form of ``--application``. The module is not imported, because only the nodes' machines need it."""
    if given is None:
        return ""
    rule = application_rule(given)
    if rule:
        raise click.BadParameter(f"{given!r} {rule}")
    return given


def _name(_ctx: click.Context, _param: click.Parameter, value: str | None) -> str | None:
    if value is not None and not (value and value.isprintable()):
        raise click.BadParameter(f"{value!r} must be printable text, and not empty")
    return value


_SETUP_OPTIONS = (
    click.option(
        "--cluster-name",
        callback=_name,
        metavar="NAME",
        help="By default, a new cluster is named after DIRECTORY, and a restored one keeps its name.",
    ),
    click.option(
        "--application",
        callback=_application,
        metavar="MODULE:NAME",
        help=f"What the nodes run: {application_choices()}.",
    ),
    click.option(
        "--token",
        "clients",
        multiple=True,
        callback=_clients,
        metavar="NAME[:RIGHT,…]",
        help="Create a token for a client, and require tokens. By default, the client may read and write.",
    ),
    click.option(
        "--peer-port",
        type=click.IntRange(1, 65535),
        show_default="7001",
        help="Port for traffic between members. On a single machine, node 1 gets it, and the others the next ones.",
    ),
    click.option(
        "--client-port",
        type=click.IntRange(1, 65535),
        show_default="8001",
        help="Port for clients, assigned in the same way.",
    ),
)


def setup_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options ``cluster_name``, ``application``, ``clients``, ``peer_port`` and ``client_port``."""
    for option in reversed(_SETUP_OPTIONS):
        command = option(command)
    return command
