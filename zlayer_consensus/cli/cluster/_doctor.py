"""``zconsensus doctor``: diagnoses a cluster or a node, and suggests fixes."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import attrs
import click

from ...client import ConsensusClient
from ...errors import ExitCode
from .._options import common_options
from .._output import Output, amount
from ._doctor_cluster import examine_cluster, works
from ._doctor_node import examine_node, load_node
from ._finding import Finding, show_findings
from ._remote import cluster_options, remote_from
from ._survey import Response, check_writes, query_members


@click.command("doctor")
@cluster_options
@common_options
@click.pass_context
def doctor_command(ctx: click.Context, /, out: Output, config: str | None, **given: Any) -> None:
    """Diagnose a cluster or a node, and suggest fixes.

    This queries all members of the cluster, and has each write an entry that changes nothing. With --config, it first
    examines the node on this machine: whether it is running, its settings, files, disk, ports and certificates, and
    whether it can reach the other members.

    \b
      zconsensus doctor --config /etc/zconsensus/node.toml
      zconsensus doctor --endpoints 10.0.0.1:8001 --authority authority.pem

    The exit code is that of the first error, or 1 if there are only warnings, or else 0. Notes do not change it.
    """

    def ask(more: Iterable[str] = ()) -> list[Response]:
        remote = remote_from(config=config, **given)
        if remote.discover:
            remote = attrs.evolve(remote, addresses=tuple(dict.fromkeys([*remote.addresses, *more])))

        async def examine(client: ConsensusClient) -> list[Response]:
            responses = await query_members(client, remote)
            return await check_writes(client, remote, responses) if works(responses) else responses

        return remote.ask(examine)

    if config is None:
        findings = [*examine_cluster(ask())]
    elif isinstance(node := load_node(config), Finding):
        findings = [node]
    else:
        findings, responses = examine_node(node, ask)
        findings += examine_cluster(responses)
    show_findings(findings, out)
    ctx.exit(_verdict(findings, out))


def _verdict(findings: Sequence[Finding], out: Output) -> ExitCode:
    """Print how many errors and warnings there are, and return the exit code."""
    errors = [each.exit_code for each in findings if each.severity == "error"]
    warnings = sum(each.severity == "warning" for each in findings)
    code = errors[0] if errors else ExitCode.HARMLESS if warnings else ExitCode.OK
    summary = f"{amount(len(errors), 'error')}, {amount(warnings, 'warning')}" if code else out.good("nothing is wrong")
    out.put("verdict", {"errors": len(errors), "warnings": warnings, "exit_code": code}, summary)
    return code
