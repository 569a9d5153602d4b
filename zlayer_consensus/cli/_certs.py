"""``zconsensus certs``: creates a certificate authority (CA), and certificates for the nodes and clients."""

from __future__ import annotations

import os
from datetime import timedelta
from ipaddress import ip_address

import click

from .._util.addresses import address_rule, name_rule
from ..tls import CertificateAuthority
from ._options import DIRECTORY
from ._output import printable


@click.command("certs")
@click.argument("directory", type=DIRECTORY)
@click.argument("nodes", nargs=-1, metavar="[NAME=HOST,HOST…]...")
@click.option("--client", "clients", multiple=True, metavar="NAME", help="Create a certificate for a client, too.")
@click.option(
    "--revoke",
    multiple=True,
    metavar="NAME",
    help="Revoke the certificates of a node or client, and give it a new key.",
)
@click.option(
    "--days",
    type=click.IntRange(1, 3650),
    default=3650,
    show_default="as long as the CA",
    help="How long they are valid. Safari may refuse more than 825 days.",
)
def certs_command(
    directory: str, nodes: tuple[str, ...], clients: tuple[str, ...], revoke: tuple[str, ...], days: int
) -> None:
    """Create certificates for the nodes of a cluster.

    DIRECTORY gets a folder for each node with its certificate, its key, and the certificate and revocation list of the
    certificate authority (CA). NAME is the node's name in the cluster. The HOSTs are the names and IP addresses at
    which clients reach it; members identify each other by name, whatever their address is.

    \b
      zconsensus certs certificates node-1=10.0.0.1 node-2=10.0.0.2 node-3=10.0.0.3
      scp certificates/node-1/* 10.0.0.1:/etc/zconsensus/

    To renew certificates, name the nodes again. Only certificate.pem changes, and keeps its HOSTs if you give none:

    \b
      zconsensus certs certificates node-1
      scp certificates/node-1/certificate.pem 10.0.0.1:/etc/zconsensus/

    If a member was removed or a key was stolen, revoke its certificates, and copy the new list to every node:

    \b
      zconsensus certs certificates --revoke node-3
      scp certificates/node-1/crl.pem 10.0.0.1:/etc/zconsensus/

    The first call, which needs HOSTs, creates the CA, and later calls use it. It is kept in DIRECTORY/authority.
    Protect it: anyone who has its key can join the cluster.
    """
    members: dict[str, list[str]] = {}
    for node in nodes:
        name, _, hosts = node.partition("=")
        check_name(name)
        if name in members or name in clients:
            raise click.UsageError(f"{name} is named twice")
        members[name] = [checked_host(host) for host in hosts.split(",") if host]
    for name in clients:
        check_name(name)
    if len(set(clients)) < len(clients):
        raise click.UsageError("a client is named twice")
    if not (members or clients or revoke):
        raise click.UsageError("name the nodes, such as node-1=10.0.0.1, a --client, or whom to --revoke")
    # Names without hosts mean a renewal. Do not create a CA then: in the wrong directory, that would issue certificates
    # that no node trusts.
    is_new = members and all(hosts or os.path.exists(os.path.join(directory, name)) for name, hosts in members.items())
    authority = CertificateAuthority(directory, create=bool(is_new) and not revoke)
    lifetime = timedelta(days=days)
    replaced = authority.revoke(revoke, lifetime) if revoke else []
    for folder in dict.fromkeys([*replaced, *authority.issue(members, clients, lifetime)]):
        click.echo(printable(folder))
    if revoke:
        click.echo(
            f"note: the revocation takes effect when every node has crl.pem from its folder in {printable(directory)}. "
            "Nodes and clients that should keep working need their new key.pem and certificate.pem first",
            err=True,
        )


def check_name(name: str) -> None:
    """Check the name of a node or client.

    :raises click.UsageError: if it is invalid.
    """
    rule = name_rule(name) or ("is the authority's" if name == "authority" else None)
    if name in (".", ".."):
        rule = "cannot be that of a folder"
    if rule is not None:
        raise click.UsageError(f"the name {name!r} {rule}")


def checked_host(host: str) -> str:
    """Return a host name or IP address.

    :raises click.UsageError: if it is neither.
    """
    try:
        ip_address(host)
    except ValueError:
        if host.endswith("."):
            raise click.UsageError(f"{host!r} has a final dot; leave it out") from None
        if address_rule(f"{host}:1") is not None:
            raise click.UsageError(f"{host!r} is neither a host name nor an IP address") from None
    return host
