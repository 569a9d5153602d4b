"""``zconsensus kv lease``: leases of a running cluster."""

from __future__ import annotations

from typing import Final

import click
from twisted.internet.task import deferLater

from ...._seam import CommandFailed, Output, Remote, amount, cluster_command, plain
from ....errors import DomainError, ExitCode
from .. import MAX_TTL, MIN_TTL, Grant, KeepAlive, KeyValueClient, LeaseResult, Revoke, TimeToLive
from ._keys import LEASE_ID, ask_store, text_of

_LEASE: Final = click.argument("lease", metavar="ID", type=LEASE_ID)


def _fields(result: LeaseResult) -> dict[str, int | str]:
    return {"id": str(result.lease), "ttl": result.ttl, "granted_ttl": result.granted_ttl}


def _missing(lease: int, exit_code: ExitCode) -> CommandFailed:
    return CommandFailed(f"there is no lease {lease}; it may have expired or been revoked", exit_code)


@click.group("lease")
def lease_command() -> None:
    """Grant, renew, show and revoke leases. When a lease ends, the keys that were put with it are deleted."""


@lease_command.command("grant")
@click.argument("ttl", type=click.IntRange(MIN_TTL, MAX_TTL))
@cluster_command
def grant_command(remote: Remote, out: Output, ttl: int) -> None:
    """Create a lease that ends after TTL seconds, unless it is kept alive. To a file or a pipe, print only its id."""
    result = ask_store(remote, lambda client: client.execute(Grant(ttl)))
    text = f"lease {result.lease} {out.good('is granted')} for {result.ttl} s" if out.is_terminal else str(result.lease)
    out.put("lease", _fields(result), text)


@lease_command.command("keep-alive")
@_LEASE
@click.option("--once", is_flag=True, help="Renew it once, and exit.")
@cluster_command
def keep_alive_command(remote: Remote, out: Output, lease: int, once: bool) -> None:
    """Renew a lease after each third of its time to live, until you interrupt the command.

    Exit codes: 0 renewed with --once, 16 the lease has ended, 14 the cluster does not respond in time or refuses.
    """

    async def renew(client: KeyValueClient) -> None:
        timeout = None
        while (result := await client.execute(KeepAlive(lease), timeout=timeout)).granted_ttl:
            out.put("lease", _fields(result), f"lease {lease} {out.good('is renewed')} for {result.ttl} s")
            out.flush()
            if once:
                return
            await deferLater(client.clock, result.ttl / 3)
            timeout = min(result.ttl, remote.long_timeout)  # an outage is worth waiting for while the lease may last
        raise _missing(lease, ExitCode.LOST)

    ask_store(remote, renew)


@lease_command.command("ttl")
@_LEASE
@click.option("--keys", is_flag=True, help="Also print its keys.")
@cluster_command
def ttl_command(remote: Remote, out: Output, lease: int, keys: bool) -> None:
    """Print how long a lease will last without another renewal.

    Exit codes: 0 printed, 1 there is no such lease, 14 the cluster does not respond or refuses.
    """
    result = ask_store(remote, lambda client: client.execute(TimeToLive(lease, keys)))
    if not result.granted_ttl:
        raise _missing(lease, ExitCode.HARMLESS)
    out.put("lease", _fields(result), f"lease {lease} has {result.ttl} of {result.granted_ttl} s left")
    for key in result.keys:
        out.put("key", {"key": plain(key)}, text_of(key))


@lease_command.command("list")
@cluster_command
def list_command(remote: Remote, out: Output) -> None:
    """Print the ids of the leases that this client may see."""
    leases = ask_store(remote, lambda client: client.leases())
    for lease in leases:
        out.put("lease", {"id": str(lease)}, str(lease))
    if out.is_terminal:
        out.text(out.faint(amount(len(leases), "lease")))


@lease_command.command("revoke")
@_LEASE
@cluster_command
def revoke_command(remote: Remote, out: Output, lease: int) -> None:
    """End a lease, and delete its keys.

    Exit codes: 0 revoked, 1 there is no such lease, 14 the cluster does not respond or refuses.
    """

    async def revoke(client: KeyValueClient) -> int:
        try:
            return (await client.execute(Revoke(lease))).revision
        except DomainError as error:
            if error.reason == "lease_not_found":
                raise _missing(lease, ExitCode.HARMLESS) from None
            raise

    revision = ask_store(remote, revoke)
    out.put("revoke", {"id": str(lease), "revision": revision}, f"lease {lease} {out.good('is revoked')}")
