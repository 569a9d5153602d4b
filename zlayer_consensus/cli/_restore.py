"""``zconsensus restore``: creates a new cluster from a backup."""

from __future__ import annotations

import json
import os
import re
import time
from collections.abc import Sequence
from typing import Any

import click

from .._addresses import address_rule
from ..daemon.config._tables import text_rule
from ..errors import ExitCode
from ..node import InitialMember, encode_members
from ..offline.backup import BackupDamage
from ..offline.restore import NewMember, restore_backup
from ..raft import name_rule
from ..storage import RealFileSystem
from ._backup import stale_warning, verified
from ._exit import CommandFailed
from ._files import open_regular, sync_directory_of
from ._options import DIRECTORY, FILE, common_options
from ._output import Output, amount, printable


def restore(
    path: str, directory: str, members: Sequence[InitialMember], cluster_name: str | None, out: Output
) -> ExitCode:
    """Create the data directories of a new cluster.

    :param members: the new cluster's members; all of them are voters.
    :param cluster_name: the new cluster's name; by default the old one's.
    :raises CommandFailed: if the backup is damaged, or a directory exists.
    """
    files = RealFileSystem()
    with open_regular(path) as file:
        backup = verified(file, path, out)
        name = backup.header.cluster_name if cluster_name is None else cluster_name
        if text_rule(name) is not None:
            raise CommandFailed(
                f"the old cluster's name, {name!r}, is not valid in a configuration file; give --cluster-name",
                ExitCode.CONFIGURATION,
            )
        places = [
            NewMember(
                each.node_id, each.peer_address, each.client_address, each.name, f"{directory}/node-{each.node_id}"
            )
            for each in members
        ]
        os.makedirs(directory, mode=0o700, exist_ok=True)
        sync_directory_of(directory)
        origin, time_ms = encode_members(name, members), int(time.time() * 1000)
        with out.progress(backup.header.manifest.size * len(places), "restoring") as advance:
            try:
                cluster_id = restore_backup(files, backup, places, origin, time_ms, os.urandom, advance)
            except BackupDamage as error:
                raise CommandFailed(f"{path}: {error}", ExitCode.DATA_DAMAGED) from error
    for place in places:
        fields = {
            "directory": place.directory,
            "node_id": place.node_id,
            "name": place.name,
            "cluster_id": cluster_id.hex(),
            "cluster_name": name,
        }
        out.put("restored", fields, f"{place.directory} {out.good('is node')} {place.node_id}")
    _explain(members, name, cluster_id, out)
    if backup.header.application != "kv":
        out.note(f"each node has to run the application of the backup, {printable(backup.header.application)}")
    if time_ms < backup.header.manifest.point.time_ms:
        out.note(
            "this machine's clock is behind the time of the backup, so the new cluster may reissue revisions of the "
            "old one. If the clock is wrong, set it, delete the directories, and restore again"
        )
    if backup.header.stale_of is not None:
        out.note(stale_warning(backup.header.stale_of))
    return ExitCode.OK


def _explain(members: Sequence[InitialMember], name: str, cluster_id: bytes, out: Output) -> None:
    rows = [
        f'    {{ id = {each.node_id}, name = "{each.name}", peer = "{each.peer_address}", '
        f'client = "{each.client_address}" }},'
        for each in sorted(members)
    ]
    text = [
        f"cluster {cluster_id.hex()} has {amount(len(members), 'member')}. zconsensus init writes their files; "
        "by hand, each needs:",
        "[node]",
        f"cluster_name = {json.dumps(name, ensure_ascii=False)}",
        "[cluster]",
        "members = [",
        *rows,
        "]",
    ]
    out.text("\n".join(text))


_MEMBER = re.compile(r"([1-9][0-9]{0,18})=([^,=]+),([^,=]+)(?:,([^,=]+))?")


def _members(_ctx: click.Context, _param: click.Parameter, values: tuple[str, ...]) -> list[InitialMember]:
    members: list[InitialMember] = []
    taken: set[Any] = set()
    for value in values:
        found = _MEMBER.fullmatch(value)
        if found is None or int(found[1]) >= 1 << 63:
            raise click.BadParameter(f"{value!r} is not ID=PEER,CLIENT[,NAME], such as 1=10.0.0.1:7001,10.0.0.1:8001")
        for address in found.groups()[1:3]:
            rule = address_rule(address)
            if rule is not None:
                raise click.BadParameter(f"{address!r} {rule}")
        rule = name_rule(found[4]) if found[4] else None
        if rule is not None:
            raise click.BadParameter(f"the name {found[4]!r} {rule}")
        member = InitialMember(int(found[1]), found[2], found[3], found[4] or "")
        for each in (member.node_id, member.name, member.peer_address.lower(), member.client_address.lower()):
            if each in taken:
                raise click.BadParameter(f"{each} is given twice")
            taken.add(each)
        members.append(member)
    return members


def _name(_ctx: click.Context, _param: click.Parameter, value: str | None) -> str | None:
    rule = None if value is None else text_rule(value)
    if rule is not None:
        raise click.BadParameter(f"{value!r} {rule}")
    return value


@click.command("restore")
@click.argument("path", metavar="FILE", type=FILE)
@click.option(
    "--out",
    "directory",
    required=True,
    type=DIRECTORY,
    metavar="DIRECTORY",
    help="Directory in which the data directories are created.",
)
@click.option(
    "--member",
    "members",
    multiple=True,
    required=True,
    callback=_members,
    metavar="ID=PEER,CLIENT[,NAME]",
    help="A member's id, its peer and client address, host:port each, and its name; once for every member.",
)
@click.option(
    "--cluster-name", callback=_name, metavar="NAME", help="The new cluster's name; by default the old one's."
)
@common_options
@click.pass_context
def restore_command(
    ctx: click.Context,
    path: str,
    directory: str,
    members: list[InitialMember],
    cluster_name: str | None,
    out: Output,
) -> None:
    """Create a new cluster from a backup.

    This creates a data directory node-ID in DIRECTORY for each member. Copy each to its machine, and start the nodes.
    State and sessions are those of the backup. The store's revision jumps to the current time in microseconds. Nodes
    of the old cluster cannot connect to the new one.
    """

    ctx.exit(restore(path, directory.rstrip("/") or "/", members, cluster_name, out))
